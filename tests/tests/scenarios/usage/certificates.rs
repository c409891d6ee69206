//! Another program replaces the certificate files, as cert-manager or certbot does, and sends no signal.

use anyhow::Result;

use super::site::Site;
use crate::tools::unless_installed;

/// `issue STEM DAYS` signs a certificate for a new key, into `STEM.next.crt` and `STEM.next.key`. `swap FILE TARGET` makes a file a link.
/// `serves ADDRESS FILE` compares a server's certificate with a file.
const FUNCTIONS: &str = r#"
issue() {
  openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out $1.next.key; chmod 600 $1.next.key
  openssl x509 -x509toreq -copy_extensions copy -in $1.crt -signkey $1.next.key -out request
  openssl x509 -req -in request -copy_extensions copy -CA out/ca.crt -CAkey out/ca.key -days $2 -out $1.next.crt
}
swap() { ln -s $PWD/$2 link; mv link $1; }
serves() { openssl s_client -connect $1 ${3:+-starttls $3} < /dev/null | openssl x509 | cmp - $2; }
node_serves() { serves $1:5432 $2 postgres && serves $1:8008 $2; }
"#;

async fn run(site: &Site, script: &str) -> Result<String> {
    site.run(&format!("{FUNCTIONS}{script}")).await
}

async fn until(site: &Site, script: &str) -> Result<String> {
    site.until(&format!("{FUNCTIONS}{script}")).await
}

/// The members get certificates of a new CA at the end, so each connection between them proves that both sides have reloaded.
#[scenario(extended)]
async fn members_load_replaced_certificates_without_a_signal() -> Result<()> {
    let Some(site) = Site::open(&[])? else { return Ok(()) };
    let members = "--node n1=$H1 --node n2=$H2 --witness w=$H3";
    site.run(&format!(
        "quorate init main {members} --out out; start n1 out/n1/patroni.yml; start n2 out/n2/patroni.yml
         start w raft-controller out/w/witness.yml"
    ))
    .await?;
    site.until("whole 1").await?;

    // The certificate arrives before its key. A half-finished edit of the configuration must not be read.
    run(&site, "cp out/n1/node.crt former.crt; cp out/n1/patroni.yml former.yml; echo '{' >> out/n1/patroni.yml").await?;
    run(&site, "issue out/n1/node 400; swap out/n1/node.crt out/n1/node.next.crt").await?;
    site.until("grep 'SSL configuration was not reloaded' n1.log; grep 'keeping the previous REST API' n1.log").await?;
    run(&site, "node_serves $H1 former.crt; ctl check | grep 'n1: .*node.crt has changed.*certificate.unloaded'").await?;
    run(&site, "swap out/n1/node.key out/n1/node.next.key").await?;
    until(&site, "node_serves $H1 out/n1/node.crt").await?;
    site.run("cp former.yml out/n1/patroni.yml").await?;
    site.until("whole 1").await?;

    // Only PostgreSQL rejects a key that others can read.
    run(&site, "cp out/n2/node.crt former.crt; issue out/n2/node 400; chmod 644 out/n2/node.next.key").await?;
    site.run("mv out/n2/node.next.key out/n2/node.key; mv out/n2/node.next.crt out/n2/node.crt").await?;
    until(&site, "serves $H2:8008 out/n2/node.crt; grep 'group or world access' n2.log").await?;
    run(&site, "serves $H2:5432 former.crt postgres; ctl check | grep 'n2: .*certificate.unloaded'; chmod 600 out/n2/node.key").await?;
    site.until("whole 1").await?;

    site.run(&format!(
        "quorate init main {members} --out new; for file in $(cd new; ls *.crt *.key */*.crt */*.key); do mv new/$file out/$file; done"
    ))
    .await?;
    site.until("whole 1; [ $(ctl raft status -f tsv | grep -Ec 'leader|follower') = 3 ]").await?;
    site.run("ctl switchover --force").await?;
    site.until("whole 1").await.map(drop)
}

#[scenario(extended)]
async fn router_reloads_pgbouncer_for_a_replaced_certificate() -> Result<()> {
    if unless_installed(&[("pgbouncer", "pgbouncer")]) {
        return Ok(());
    }
    let Some(site) = Site::open(&[])? else { return Ok(()) };
    site.run("quorate init main --node n1=$H1 --router r=$H2 --out out; start n1 out/n1/patroni.yml; start r router out/r/router.yml")
        .await?;
    site.until("grep 'routing writes to n1' r.log").await?;
    site.run("pgbouncer out/r/pgbouncer.ini > pgbouncer.log 2>&1 &").await?;
    until(&site, "serves $H2:6432 out/r/router.crt postgres; grep 'login attempt: db=pgbouncer' pgbouncer.log").await?;

    run(&site, "issue out/r/router 400; mv out/r/router.next.crt out/r/router.crt; mv out/r/router.next.key out/r/router.key").await?;
    until(&site, "serves $H2:6432 out/r/router.crt postgres; grep 'certificate files have changed' r.log").await.map(drop)
}
