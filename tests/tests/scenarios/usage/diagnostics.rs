//! Faults of a generated cluster that need an operator. Each error message must name the cause and the remedy.

use anyhow::{Result, ensure};
use tests::skip;

use super::site::Site;

/// `stop NAME` stops an agent and waits for it. `shorten STEM DAYS` re-signs a certificate, and keeps the original as `STEM.valid`.
/// `metrics` scrapes the first node.
const FUNCTIONS: &str = r#"
stop() { kill $(cat $1.pid); while grep -qs '^State:.[^Z]' /proc/$(cat $1.pid)/status; do sleep 0.1; done; }
shorten() {
  cp $1.crt $1.valid
  openssl x509 -x509toreq -copy_extensions copy -ext subjectAltName,extendedKeyUsage -in $1.valid -signkey $1.key -out request
  openssl x509 -req -in request -copy_extensions copy -CA out/ca.crt -CAkey out/ca.key -days $2 -out $1.crt
}
metrics() { curl -sS --cacert out/ca.crt https://$H1:8008/metrics; }
"#;

async fn run(site: &Site, script: &str) -> Result<String> {
    site.run(&format!("{FUNCTIONS}{script}")).await
}

async fn until(site: &Site, script: &str) -> Result<String> {
    site.until(&format!("{FUNCTIONS}{script}")).await
}

/// One agent keeps running without the store, and two are restarted and wait for it.
#[scenario(extended)]
async fn cluster_with_expired_certificates_recovers_on_reload() -> Result<()> {
    let Some(site) = Site::open(&[])? else { return Ok(()) };
    site.run(
        "quorate init main --node n1=$H1 --node n2=$H2 --node n3=$H3 --out out; for n in n1 n2 n3; do start $n out/$n/patroni.yml; done",
    )
    .await?;
    site.until("whole 2").await?;
    let both_advise_renewal = async |cause: &str| {
        site.until(&format!("ctl list 2>&1 | grep 'hint: .*{cause}.*quorate init main --renew.*systemctl reload quorate'")).await?;
        site.until("ctl check > report || grep 'Fix: .*expired.*--renew' report && ! grep 'restore a majority' report").await
    };

    run(&site, "shorten out/admin 0").await?;
    both_advise_renewal("admin.crt expired").await?;
    site.run("cp out/admin.valid out/admin.crt").await?;

    run(&site, "for n in n1 n2 n3; do shorten out/$n/node 0; done").await?;
    run(&site, "kill -HUP $(cat n1.pid); for n in n2 n3; do stop $n; done; for n in n2 n3; do start $n out/$n/patroni.yml; done").await?;
    site.until("for n in n1 n2 n3; do grep 'ERROR.*node.crt expired' $n.log; done; grep 'waiting on' n2.log; grep 'waiting on' n3.log")
        .await?;
    both_advise_renewal("server has expired").await?;
    site.until("! curl -fk https://$H1:8008/primary").await?;

    site.run("for n in n1 n2 n3; do cp out/$n/node.valid out/$n/node.crt; done; kill -HUP $(cat n?.pid)").await?;
    site.until("whole 2").await.map(drop)
}

#[scenario(extended)]
async fn overrides_and_lost_data_are_explained() -> Result<()> {
    let Some(site) = Site::open(&[])? else { return Ok(()) };
    run(
        &site,
        r#"quorate init main --node n1=$H1 --out out
           shorten out/n1/node 3
           printf 'quorate:\n  lease_guard: automatic\ntags: {a: 1, a: 2}\n' >> out/n1/patroni.yml
           quorate --validate-config out/n1/patroni.yml 2> validation
           start n1 out/n1/patroni.yml"#,
    )
    .await?;
    site.until("sql 'SELECT 1'").await?;
    site.run(r#"for file in validation n1.log; do grep 'patroni.yml:.*`tags.a` is written twice' $file; done"#).await?;
    site.until("quoratectl -c out/n1/patroni.yml query -c 'SELECT current_user' | grep -x quorate_superuser").await?;
    site.run(
        r#"sql "CREATE USER other PASSWORD 'secret'"; query() { ctl query -U other -d postgres -c 'SELECT current_user'; }
           PGPASSWORD=secret query | grep -x other; ! PGPASSWORD=wrong query | grep -x other"#,
    )
    .await?;

    let warnings =
        site.run("ctl edit-config --force -p ssl_key_file=/secret -p ssl=on -s quorate.lease_guard=off 2>&1 > /dev/null").await?;
    for setting in ["postgresql.parameters.ssl_key_file", "quorate.lease_guard"] {
        ensure!(warnings.contains(&format!("n1: the dynamic setting `{setting}` is overridden")), "{warnings}");
        site.until(&format!("ctl check | grep 'WARNING n1: .*{setting}.*config.overridden'")).await?;
    }
    ensure!(warnings.lines().count() == 2 && !warnings.contains("/secret"), "{warnings}");
    until(&site, r#"metrics | grep '^quorate_check_findings{.*code="config.overridden",member="n1"} 2'"#).await?;
    let expiry = site.run("date +%s -d \"$(openssl x509 -in out/n1/node.crt -noout -enddate | cut -d= -f2)\"").await?;
    run(&site, &format!("metrics | grep '^quorate_certificate_expiry_timestamp_seconds.*node.crt\"}} {expiry}$'")).await?;

    run(&site, "stop n1; rm -r out/n1/data; start n1 out/n1/patroni.yml").await?;
    for source in ["cat n1.log", "ctl why", "ctl check"] {
        site.until(&format!("{source} | grep 'quoratectl remove main.*empty database'")).await?;
    }
    site.run("printf 'main\\nYes I am aware\\n' | ctl remove main").await?;
    site.until("ctl check | grep 'does not create one again'").await?;
    site.run(": > out/n1/node.member").await?;
    site.until("sql 'SELECT 1'; [ -s out/n1/node.member ]").await.map(drop)
}

/// Prometheus scrapes the node. A witness and a router report in their logs.
#[scenario(extended)]
async fn every_member_reports_certificate_expiry() -> Result<()> {
    let installed = store_servers::program("prometheus/usr/bin/prometheus", "prometheus");
    let Ok(prometheus) = installed.inspect_err(|lacks| skip::report(&format!("{lacks:#}"))) else { return Ok(()) };
    let Some(site) = Site::open(&[])? else { return Ok(()) };
    run(
        &site,
        "quorate init main --node n1=$H1 --node n2=$H4 --witness w=$H2 --router r=$H3 --out out
         shorten out/n1/node 3
         start n1 out/n1/patroni.yml; start n2 out/n2/patroni.yml
         start w raft-controller out/w/witness.yml; start r router out/r/router.yml",
    )
    .await?;
    site.until("sql 'SELECT 1'; grep -e $H1 -e $H4 out/r/databases.ini").await?;

    let options = "--config.file=out/prometheus.yml --storage.tsdb.path=tsdb --web.listen-address=$H4:9090";
    site.run(&format!("'{}' {options} > prometheus.log 2>&1 &", prometheus.display())).await?;
    let query = r#"query=quorate_certificate_expiry_timestamp_seconds{job="quorate"} - time() < 4 * 86400"#;
    site.until(&format!("curl -sS http://$H4:9090/api/v1/query --data-urlencode '{query}' | grep node.crt")).await?;

    run(&site, "if grep 'crt expire' w.log r.log; then exit 1; fi").await?;
    run(&site, "shorten out/w/witness 0; shorten out/r/router 0; kill -HUP $(cat w.pid r.pid)").await?;
    site.until("grep 'ERROR.*witness.crt expired' w.log; grep 'ERROR.*router.crt expired' r.log").await.map(drop)
}

/// The agent runs on a terminal. Two clone methods and a callback prompt, and the directory of `pgpass` is missing.
#[scenario(extended)]
async fn programs_that_prompt_fail_and_the_clone_succeeds() -> Result<()> {
    let Some(site) = Site::open(&[])? else { return Ok(()) };
    site.run(
        r#"quorate init main --node n1=$H1 --node n2=$H2 --witness w=$H3 --out out
           start n1 out/n1/patroni.yml; start w raft-controller out/w/witness.yml
           echo 'read answer < /dev/tty' > asks
           echo 'for option; do case $option in --connstring=*) source=${option#*=};; esac; done
                 env -u PGPASSFILE pg_basebackup -D copy -d "$source"' > loops
           echo 'read answer < /dev/tty; read answer; touch called' > callback"#,
    )
    .await?;
    site.until("sql 'SELECT 1'").await?;
    site.run(
        r#"ctl edit-config --force -s 'postgresql.create_replica_methods=[asks, loops, basebackup]' \
             -s "postgresql.asks.command=bash $PWD/asks" -s "postgresql.loops.command=bash $PWD/loops" \
             -s "postgresql.callbacks.on_start=bash $PWD/callback"
           mkfifo keyboard; export PATRONI_POSTGRESQL_PGPASS=$PWD/new/directory/pgpass
           script -qfc 'quorate out/n2/patroni.yml' /dev/null <> keyboard > n2.log 2>&1 &"#,
    )
    .await?;
    site.until("[ $(sql \"SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'\") = 1 ]; ls called").await?;
    site.run("grep 'keeps asking for a password' n2.log; [ $(stat -c %a new/directory) = 700 ]").await.map(drop)
}
