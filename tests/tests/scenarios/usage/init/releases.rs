//! Directories that `quorate init` of a release has written.

use anyhow::{Context as _, Result};

use crate::releases::{self, RELOCATE, Release};
use crate::usage::site::Site;

/// Writes a directory below `directories` for each group of options, if the release has them.
const WRITE_DIRECTORIES: &str = r#"
PATH=$PWD/release:$PATH
init() { quorate init main --days 3650 --out directories/$1 "${@:2}"; }
three='--node n1=192.0.2.1 --node n2=192.0.2.2 --node n3=192.0.2.3'
mkdir directories
init loopback --node n1=$H1 --node n2=$H2 --witness w=$H3 --router r=$H3
init witness --node n1=192.0.2.1 --node n2=2001:db8::2 --witness w=192.0.2.3 --router r=192.0.2.3 --client-network 10.0.0.0/8
init named --node n1=a.example --node n2=b.example --node n3=d.example --router r=c.example --data-dir /srv/pg --pg-port 5433
init grown $three
init grown --node n4=d.example

initdb --username postgres server
pg_ctl start -D server -l server.out -o "-k $PWD -c max_connections=150 -c archive_command=true"
init adopted --adopt "host=$PWD user=postgres" --node n1=127.0.0.1 --node n2=$H2 --node n3=$H3
pg_ctl stop -D server

quorate init --help | grep -q -e --backup-repo || exit 0
printf '[default]\naws_access_key_id = id\naws_secret_access_key = secret\n' > keys
s3='s3://backups/db?endpoint=s3.example&cacert=directories/witness/ca.crt&credentials=keys'
init application $three --router r=192.0.2.9 --database app --cert-name db.example --ttl 40 --backup-repo /mnt/backups
init s3 $three --node n4=192.0.2.4 --node n5=192.0.2.5 --node n6=192.0.2.6 --backup-repo "$s3"
init recovered $three --from-backup "$s3" --from-cluster former --to-time '2026-01-01 00:00:00+00' --backup-repo /mnt/backups
"#;

/// Migrates each directory. No generated setting may count as an edit, and no secret may change. An edit must survive.
const MIGRATE_DIRECTORIES: &str = r#"
cp -a directories edited
find directories -name '*.password' -o -name '*.key' | xargs sha256sum > secrets
for directory in directories/*; do
  quorate init main --out $directory
  [ -z "$(find $directory -name settings -o -name '*.local.*')" ] || { grep -r . $directory/settings $directory/*.local.* >&2; false; }
  quorate init main --out $directory | grep 'is unchanged'
done
sha256sum --check --quiet secrets

rm -r directories; mv edited directories
for directory in directories/*; do
  echo 'tags: {mine: 1}' >> $directory/n2/patroni.yml
  quorate init main --out $directory
  [ "$(cat $directory/settings/*/* | xargs)" = 'tags: mine: 1' ]
done
rm -r directories
"#;

fn extract_directories(site: &Site, release: &str) -> Result<String> {
    releases::extract(release, "directories", site.sandbox.directory())?;
    Ok(format!("{RELOCATE}; relocate directories"))
}

#[scenario(ci, no_cluster)]
async fn directories_in_the_released_format_are_migrated_whole() -> Result<()> {
    let Some(site) = Site::open(&[])? else { return Ok(()) };
    for release in releases::WITH_INIT {
        site.run(&extract_directories(&site, release)?).await?;
        site.run(MIGRATE_DIRECTORIES).await.context(*release)?;
    }
    Ok(())
}

/// The current build runs the unchanged directory, adds a node and renews the certificates.
#[scenario(extended)]
async fn first_directory_in_the_released_format_runs_grows_and_renews() -> Result<()> {
    let Some(site) = Site::open(&[])? else { return Ok(()) };
    site.run(&extract_directories(&site, releases::WITH_INIT[0])?).await?;
    let start = "start n1 out/n1/patroni.yml; start n2 out/n2/patroni.yml; start w raft-controller out/w/witness.yml";
    site.run(&format!("ln -s directories/loopback out; for file in out/*/*.yml; do quorate --validate-config $file; done; {start}"))
        .await?;
    site.until("whole 1").await?;
    site.run("sql 'CREATE TABLE t AS SELECT 7'").await?;

    site.run("quorate init main --node n4=$H4 --out directories/loopback; start n4 out/n4/patroni.yml").await?;
    site.until("whole 2").await?;
    site.run("cp out/n1/node.crt former.crt; quorate init main --renew --out directories/loopback; kill -HUP $(cat n?.pid w.pid)").await?;
    site.until("openssl s_client -connect $H1:8008 | openssl x509 | cmp - out/n1/node.crt").await?;
    site.until("whole 2").await?;
    site.run("[ $(sql 'TABLE t') = 7 ]; ! cmp former.crt out/n1/node.crt").await?;
    site.run("grep $H4 out/r/router.yml; grep $H4 out/prometheus.yml; ctl raft transfer n4; ctl query -c 'TABLE t' | grep 7")
        .await
        .map(drop)
}

/// Tests that run the last release.
mod released {
    use super::*;

    #[scenario(extended, no_cluster)]
    async fn directories_are_migrated_whole() -> Result<()> {
        let Some(release) = Release::built() else { return Ok(()) };
        let Some(site) = Site::open(&[])? else { return Ok(()) };
        release.install(&site.sandbox.make("release")?)?;
        site.run(WRITE_DIRECTORIES).await?;
        release.record("directories", site.sandbox.directory(), &["directories"])?;
        site.run(MIGRATE_DIRECTORIES).await.map(drop)
    }
}
