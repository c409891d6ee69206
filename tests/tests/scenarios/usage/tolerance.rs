//! A cluster from `quorate init` takes writes again after the loss of as many hosts as its store tolerates.

use anyhow::{Result, ensure};

use super::site::Site;

/// Inserts numbers until the file `stop` appears, and appends those that were acknowledged to a file.
const WRITER: &str = r#"
touch acknowledged
for ((n = 1; ; n++)); do
  [ ! -e stop ] || break
  sql "INSERT INTO t VALUES ($n) RETURNING n" >> acknowledged 2> /dev/null || true
  sleep 0.1
done > /dev/null 2>&1 && touch stopped &
"#;

/// Removes each set of hosts in turn, while a client writes.
async fn survives(nodes: usize, losses: Vec<Vec<usize>>) -> Result<()> {
    let Some(mut site) = Site::open(&[])? else { return Ok(()) };
    let hosts = Vec::from_iter((1..=nodes).map(|host| format!("127.0.1.{host}")));
    site.shell.environment.push(("ALL".to_owned(), hosts.join(",")));
    let members = String::from_iter((1..=nodes).map(|host| format!(" --node n{host}=$H{host}")));
    site.run(&format!("quorate init main{members} --out out; for n in $(seq {nodes}); do start n$n out/n$n/patroni.yml; done")).await?;
    let is_whole = format!("whole {}; ctl check | grep 'can lose any {} host'", nodes - 1, (nodes - 1) / 2);
    site.until(&is_whole).await?;
    site.run(&format!("sql 'CREATE TABLE t (n int)'; ({WRITER}) > /dev/null 2>&1")).await?;

    for lost in losses {
        let names = Vec::from_iter(lost.iter().map(|host| format!("n{host}"))).join(" ");
        site.run(&format!(
            "for n in {names}; do cat $n.pid; head -n 1 out/$n/data/postmaster.pid; done > parents
             kill -STOP $(cat parents); pgrep -P $(paste -sd, parents) | cat - parents > killed; kill -KILL $(cat killed) || true"
        ))
        .await?;
        // One commit may have been acknowledged before, and recorded only now.
        let before = site.run("wc -l < acknowledged").await?;
        site.until(&format!("[ $(wc -l < acknowledged) -gt $(({before} + 2)) ]")).await?;
        site.run(&format!("for n in {names}; do start $n out/$n/patroni.yml; done")).await?;
        site.until(&is_whole).await?;
    }

    site.until("touch stop; [ -e stopped ]").await?;
    let missing = site.run("sql 'TABLE t' | sort > stored; sort acknowledged | comm -23 - stored").await?;
    ensure!(missing.is_empty(), "acknowledged rows are lost: {missing}");
    ensure!(site.run("ctl history -f tsv | wc -l").await? != "1", "no leader was among the lost hosts");
    Ok(())
}

/// Covered in CI by `cluster_from_init_survives_what_raft_survives`.
#[scenario(extended, safety)]
async fn three_nodes_survive_the_loss_of_each_host() -> Result<()> {
    survives(3, (1..=3).map(|host| vec![host]).collect()).await
}

/// Covered in CI by `cluster_from_init_survives_what_raft_survives`.
#[scenario(extended, safety)]
async fn five_nodes_survive_the_loss_of_each_pair() -> Result<()> {
    survives(5, (1..=5).flat_map(|first| (1..first).map(move |second| vec![first, second])).collect()).await
}
