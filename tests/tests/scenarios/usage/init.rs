//! Clusters made by `quorate init`, operated with shell commands.

use anyhow::{Context as _, Result, ensure};

use super::site::Site;

/// The shell blocks in one section of a page.
fn blocks<'a>(page: &'a str, heading: &str) -> Result<Vec<&'a str>> {
    let section = page.split("\n## ").find(|section| section.starts_with(heading)).context("the page has the heading")?;
    Ok(section.split("```sh\n").skip(1).filter_map(|block| block.split("```").next()).collect())
}

#[scenario(ci)]
async fn the_quick_start_of_the_readme_runs_as_written() -> Result<()> {
    let Some(site) = Site::open(&[])? else { return Ok(()) };
    let script = blocks(include_str!("../../../../README.md"), "Quick start")?.join("quoratectl check; quoratectl history\n");
    let output = site.shell.clone().arguments(["-ec", &script]).run().await?.success()?;
    ensure!(output.contains("Successfully switched over") && output.contains(" hello\n(1 row)"), "{output}");
    ensure!(!site.sandbox.directory().join("trial").exists());
    Ok(())
}

#[scenario(extended)]
async fn the_tutorial_runs_as_written() -> Result<()> {
    let Some(site) = Site::open(&[])? else { return Ok(()) };
    let steps = (1..=5).map(|step| blocks(include_str!("../../../../docs/quick-start.md"), &format!("{step}. ")));
    let script = steps.collect::<Result<Vec<_>>>()?.concat().concat();
    let output = site.shell.clone().arguments(["-ec", &script]).run().await?.success()?;
    ensure!(output.contains("(2 rows)") && output.contains("pg_rewind exit code=0"), "{output}");
    Ok(())
}

#[scenario(ci, versions)]
async fn copied_directories_form_a_secure_cluster_that_can_grow() -> Result<()> {
    let Some(site) = Site::open(&[1, 2, 3, 4])? else { return Ok(()) };
    let deploy = async |host: u8| {
        let file = format!("etc{host}/patroni.yml");
        site.run_on(host, &format!("mv out/n{host} etc{host}; quorate --validate-config {file}; start n{host} {file}")).await
    };
    site.run("quorate init main --node n1=$H1 --node n2=$H2 --node n3=$H3 --client-network $H4 --data-dir data --out out").await?;
    for host in 1..=3 {
        deploy(host).await?;
    }
    site.until("whole 2").await?;
    site.run("! grep -E 'ERROR|CRITICAL|no pg_hba.conf entry' n?.log").await?;
    let state = "SELECT current_setting('data_checksums'), current_setting('synchronous_standby_names') > '', count(*) \
                 FROM pg_authid WHERE rolpassword LIKE 'SCRAM%'";
    ensure!(site.run(&format!("sql \"{state}\"")).await? == "on|t|3");

    site.run_on(4, "sql 'SELECT 1' sslcert=none").await?;
    site.run_on(4, "sql 'SELECT 1' sslmode=disable 2>&1 | grep 'no pg_hba.conf entry'").await?;
    site.run("sql 'SELECT 1' sslcert=none 2>&1 | grep 'requires a valid client certificate'").await?;
    let (certificate, password) = ("--cert out/admin.crt --key out/admin.key", "-u admin:$(cat out/rest.password)");
    for (options, status) in [(certificate, "401"), (password, "403"), (&format!("{certificate} {password}"), "202")] {
        let request = format!("curl -so /dev/null -w '%{{http_code}}' --cacert out/ca.crt {options} -X POST https://$H1:8008/reload");
        ensure!(site.run(&request).await? == status, "{options}");
    }

    site.run("quorate init main --node n4=$H4 --out out").await?;
    deploy(4).await?;
    site.until("whole 3").await.map(drop)
}

#[scenario(extended)]
async fn passwords_and_certificates_change_under_writes_through_a_router() -> Result<()> {
    let Some(site) = Site::open(&[])? else { return Ok(()) };
    site.run(
        "quorate init main --node n1=$H1 --node n2=$H2 --witness w=$H3 --router r=$H3 --out out
         for file in out/*/*.yml; do quorate --validate-config $file; done
         start n1 out/n1/patroni.yml; start n2 out/n2/patroni.yml; start w raft-controller out/w/witness.yml",
    )
    .await?;
    site.until("whole 1").await?;
    site.run(
        r#"start r router out/r/router.yml
           sql "CREATE USER app PASSWORD 'app'; CREATE TABLE t (n int); GRANT ALL ON t TO app"
           sql "SELECT format('\"%s\" \"%s\"', rolname, rolpassword) FROM pg_authid WHERE rolname = 'app'" > out/r/userlist.txt"#,
    )
    .await?;
    site.until("grep host= out/r/databases.ini").await?;
    site.run("pgbouncer out/r/pgbouncer.ini > pgbouncer.out 2>&1 & echo $! > pgbouncer.pid").await?;
    site.until("grep 'process up' pgbouncer.out; whole 1").await?;
    site.run(
        r#"write() { sql 'INSERT INTO t VALUES (1) RETURNING n' "host=$H3 port=6432 user=app password=app sslcert=none"; }
           { until [ -e stop ]; do write || true; sleep 0.1; done; touch stopped; } > acknowledged 2> failures.log &"#,
    )
    .await?;
    let postmasters = "head -qn 1 out/n?/data/postmaster.pid";
    let before = site.run(postmasters).await?;

    let rotation = blocks(include_str!("../../../../docs/security.md"), "Rotating")?.concat();
    let former = site.run("cat out/*/*.password").await?;
    site.run(&format!("cd out; DSN=${{DSN//out\\//}}\n{rotation}")).await?;
    ensure!(site.run("cat out/*/*.password").await?.lines().all(|password| !former.contains(password)));
    site.run("quorate init main --renew --out out").await?;
    // A slow operator: each member runs two more cycles of the HA loop with its former passwords.
    for member in ["n1", "n2"] {
        let cycles = format!("grep -c 'no action' {member}.log");
        site.until(&format!("[ $({cycles}) -gt $(({} + 1)) ]", site.run(&cycles).await?)).await?;
        site.run(&format!("kill -HUP $(cat {member}.pid)")).await?;
    }
    site.run("kill -HUP $(cat w.pid r.pid pgbouncer.pid)").await?;
    for server in ["$H1:8008", "$H1:5432 -starttls postgres"] {
        site.until(&format!("openssl s_client -connect {server} | openssl x509 | cmp - out/n1/node.crt")).await?;
    }
    site.until("whole 1").await?;
    site.run("sql 'SELECT pg_terminate_backend(pid) FROM pg_stat_replication'").await?;
    site.until("whole 1").await?;
    ensure!(site.run(postmasters).await? == before, "a server was restarted");
    site.run("ctl switchover --force | grep Successfully").await?;
    site.until("whole 1; touch stop; [ -e stopped ]").await?;
    site.run("[ ! -s failures.log ]; [ -s acknowledged ]; [ $(sql 'SELECT count(*) FROM t') = $(wc -l < acknowledged) ]").await.map(drop)
}

#[scenario(ci, versions)]
async fn a_debian_server_becomes_the_first_node_and_keeps_its_settings() -> Result<()> {
    let Some(site) = Site::open(&[])? else { return Ok(()) };
    site.run(
        r#"initdb -N --auth-local peer --auth-host scram-sha-256 old; mkdir -p etc/conf.d; mv old/{postgresql,pg_hba,pg_ident}.conf etc
           printf "%s = '%s'\n" data_directory $PWD/old external_pid_file $PWD/old.pid unix_socket_directories $PWD \
             hba_file $PWD/etc/pg_hba.conf ident_file $PWD/etc/pg_ident.conf \
             max_connections 77 archive_mode on archive_command true include_dir conf.d >> etc/postgresql.conf
           echo "shop.currency = 'EUR'" > etc/conf.d/shop.conf
           pg_ctl start -D old -l old.log -o --config-file=$PWD/etc/postgresql.conf
           psql -h $PWD postgres -c "CREATE TABLE t AS SELECT 'kept' AS line" -c "SELECT pg_create_physical_replication_slot('barman')"
           quorate init main --node n1=$H3 --node n2=$H2 --node n3=$H1 --adopt "host=$PWD dbname=postgres" --out out > steps
           start n2 out/n2/patroni.yml; start n3 out/n3/patroni.yml"#,
    )
    .await?;
    site.until("grep 'waiting for leader to bootstrap' n2.log").await?;
    site.run("grep -E 'adopt.sql|pg_ctl' steps | sh -e; quorate --validate-config out/n1/patroni.yml; start n1 out/n1/patroni.yml").await?;
    site.until("whole 2").await?;
    site.run("! grep -E 'ERROR|CRITICAL' n?.log").await?;
    site.run("psql -h $PWD postgres -c 'TABLE pg_replication_slots' | grep barman; ctl switchover --force | grep Successfully").await?;
    site.until("whole 2").await?;
    let settings =
        ["shop.currency", "max_connections", "archive_command", "data_directory"].map(|name| format!("current_setting('{name}')"));
    let found = site.run(&format!("sql \"SELECT line, {} FROM t\"", settings.join(", "))).await?;
    ensure!(found.starts_with("kept|EUR|77|true|") && found.ends_with("/data"), "{found}");
    Ok(())
}

#[scenario(extended)]
async fn a_cluster_returns_from_a_power_loss_on_each_others_addresses() -> Result<()> {
    let Some(site) = Site::open(&[])? else { return Ok(()) };
    let start = "for n in n1 n2 n3; do start $n out/$n/patroni.yml; done";
    site.run(&format!("quorate init main --node n1=$H1 --node n2=$H2 --node n3=$H3 --out out; {start}")).await?;
    site.until("whole 2").await?;
    site.run("sql 'CREATE TABLE t AS SELECT 7'; cat n?.pid > all; head -qn 1 out/n?/data/postmaster.pid >> all; kill -9 $(cat all)")
        .await?;
    site.until("! ps -p $(paste -sd, all)").await?;
    site.run(&format!("quorate init main --renew --node n1=$H2 --node n2=$H3 --node n3=$H4 --out out; {start}")).await?;
    site.until("whole 2; [ $(sql 'TABLE t') = 7 ]").await.map(drop)
}

/// The members were started with relative paths, and not as printed.
#[scenario(extended)]
async fn printed_steps_renew_and_replace_members_on_loopback() -> Result<()> {
    let Some(site) = Site::open(&[])? else { return Ok(()) };
    let start = "for n in n1 n2 n3; do start $n out/$n/patroni.yml; done";
    site.run(&format!("quorate init main --node n1=$H1 --node n2=$H2 --node n3=$H3 --database app --out out; {start}")).await?;
    site.until("whole 2").await?;
    let follow = "sed -n '/Check the cluster/q; s/^     //p' steps > steps.sh; bash -e steps.sh";

    site.run(&format!("quorate init main --renew --out out > steps; {follow}")).await?;
    site.until("openssl s_client -connect $H2:8008 | openssl x509 | cmp - out/n2/node.crt").await?;
    site.run(&format!("quorate init main --remove n1 --node n4=$H4 --out out > steps; {follow}")).await?;
    site.until("[ ! -e out/n1/data/postmaster.pid ]; ctl list | grep -c streaming | grep 2").await?;
    site.run("[ -e out/n1/data/PG_VERSION ]; sql 'CREATE TABLE t ()' 'user=app dbname=app passfile=out/app.pgpass'").await.map(drop)
}

#[scenario(extended)]
async fn a_standby_on_an_external_store_ignores_a_cloned_data_directory_setting() -> Result<()> {
    let Some(site) = Site::open(&[])? else { return Ok(()) };
    site.run(
        "etcd > etcd.out 2>&1 &
         quorate init main --node n1=$H1 --node n2=$H2 --store etcd3://127.0.0.1/trial --out out; start n1 out/n1/patroni.yml",
    )
    .await?;
    site.until("ctl list | grep Leader").await?;
    site.run("echo \"data_directory = '$PWD/out/n1/data'\" >> out/n1/data/postgresql.base.conf; start n2 out/n2/patroni.yml").await?;
    site.until("whole 1").await.map(drop)
}

/// These run the release `cd500ab`.
mod released {
    use super::*;
    use crate::upgrade::{THIRD, released_agent};

    #[scenario(extended)]
    async fn a_directory_of_the_release_runs_grows_and_is_renewed() -> Result<()> {
        let Some(released) = released_agent(THIRD) else { return Ok(()) };
        let Some(site) = Site::open(&[])? else { return Ok(()) };
        std::fs::copy(released, site.sandbox.make("release")?.join("quorate"))?;
        let start = "start n1 out/n1/patroni.yml; start n2 out/n2/patroni.yml; start w raft-controller out/w/witness.yml";
        site.run(&format!(
            "PATH=$PWD/release:$PATH; quorate --version | grep -F 0.1.1
             quorate init main --node n1=$H1 --node n2=$H2 --witness w=$H3 --router r=$H3 --out out; {start}"
        ))
        .await?;
        site.until("whole 1").await?;
        site.run("sql 'CREATE TABLE t AS SELECT 7'; kill $(cat n?.pid w.pid)").await?;
        site.until("! ps -p $(cat n?.pid w.pid | paste -sd,)").await?;

        site.run(&format!("for file in out/*/*.yml; do quorate --validate-config $file; done; {start}")).await?;
        site.until("whole 1").await?;
        site.run("quorate init main --node n4=$H4 --out out; start n4 out/n4/patroni.yml").await?;
        site.until("whole 2").await?;
        site.run("cp out/n1/node.crt former.crt; quorate init main --renew --out out; kill -HUP $(cat n?.pid w.pid)").await?;
        site.until("openssl s_client -connect $H1:8008 | openssl x509 | cmp - out/n1/node.crt").await?;
        site.until("whole 2").await?;
        site.run("[ $(sql 'TABLE t') = 7 ]; ! cmp former.crt out/n1/node.crt").await?;
        site.run("grep $H4 out/r/router.yml; grep $H4 out/prometheus.yml; ctl raft transfer n4; ctl query -c 'TABLE t' | grep 7")
            .await
            .map(drop)
    }
}
