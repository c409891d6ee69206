//! The tutorial, and the pages on connecting and monitoring.

use anyhow::{Result, ensure};
use tests::manual::Page;
use tests::poll::{self, WAIT_TIMEOUT};

use super::operator::{NODES, Operator};
use crate::tools::{installed_server, unless_installed};
use crate::usage::start_hosts;

/// The host of HAProxy.
const PROXY: u8 = 9;

#[scenario(extended)]
async fn three_hosts_and_monitor() -> Result<()> {
    let Some(prometheus) = installed_server("prometheus/usr/bin/prometheus", "prometheus") else { return Ok(()) };
    let Some(hosts) = start_hosts(&NODES).await? else { return Ok(()) };
    let mut tutorial = Page::open("tutorial/three-hosts.md")?;
    let operator = Operator::following(hosts, &mut tutorial).await?;

    let output = operator.follow(&tutorial.take("Try a switchover")?).await?;
    let primaries = Vec::from_iter(NODES.into_iter().filter(|&host| output.contains(&format!(" {}\n", operator.hosts.address(host)))));
    ensure!(output.contains("Successfully switched over") && primaries.len() == 2, "{output}");
    ensure!(operator.follow(&tutorial.take("The service")?).await?.contains("active (running)"));
    tutorial.finish()?;

    let mut page = Page::open("how-to/monitor.md")?;
    page.take_example("Cluster main: warning")?;
    operator.eventually_sound().await?;
    ensure!(operator.follow(&page.take("Check the cluster")?).await?.contains("No synchronous commit would be lost"));
    let responses = operator.follow(&page.take("Check the cluster")?).await?;
    ensure!(responses.contains("\"findings\"") && responses.contains("patroni_primary"), "{responses}");

    let configuration = operator.localize(&page.take("Prometheus")?.text);
    let programs = prometheus.with_file_name("");
    operator.run(&format!("export PATH=$PATH:{}; mkdir prometheus", programs.display())).await?;
    operator.run(&format!("cat > prometheus/prometheus.yml <<'END'\n{configuration}END")).await?;
    operator.follow(&page.take("Prometheus")?).await?;
    operator.run("prometheus --config.file=prometheus/prometheus.yml --storage.tsdb.path=samples > prometheus.log 2>&1 &").await?;
    operator.until("promtool query instant http://127.0.0.1:9090 'sum(up) + sum(patroni_primary) / 10' | grep -F '=> 3.1 '").await?;
    operator.until("curl -sf http://127.0.0.1:9090/api/v1/rules | grep NoLeader").await?;
    page.finish()?;
    operator.hosts.finish().await
}

#[scenario(extended)]
async fn connect_applications() -> Result<()> {
    if unless_installed(&[("haproxy", "haproxy"), ("keepalived", "keepalived"), ("curl", "curl")]) {
        return Ok(());
    }
    let Some(hosts) = start_hosts(&[1, 2, 3, PROXY]).await? else { return Ok(()) };
    let operator = Operator::with_cluster(hosts).await?;
    let hosts = &operator.hosts;
    let mut page = Page::open("how-to/connect.md")?;
    operator.follow(&page.take("Create a database and its user")?).await?;
    operator.follow(&page.take("Add a shared name to the certificates")?).await?;

    let (haproxy, ca) = (operator.localize(&page.take("HAProxy")?.text), operator.run("realpath main/ca.crt").await?);
    hosts.run_on(PROXY, &format!("cp {ca} /etc/haproxy/ca.crt; cat > /etc/haproxy/haproxy.cfg <<'END'\n{haproxy}END")).await?;
    hosts.run_on(PROXY, "haproxy -D -f /etc/haproxy/haproxy.cfg").await?;
    let keepalived = page.take("Virtual IP")?.text;
    for host in NODES {
        let own = operator.localize(&keepalived.replace("10.0.0.1:", &format!("10.0.0.{host}:")));
        hosts.run_on(host, &format!("cat > /etc/keepalived/keepalived.conf <<'END'\n{own}END\nkeepalived")).await?;
    }

    let clients = [page.take("Connection string")?, page.take("HAProxy")?, page.take("Virtual IP")?];
    for _ in ["before the switchover", "after it"] {
        operator.eventually_sound().await?;
        let primary = operator.sql("SELECT inet_server_addr()").await?;
        for (client, address) in clients.iter().zip([&primary, &primary, &hosts.address(100)]) {
            poll::until(&client.text, WAIT_TIMEOUT, async || {
                let output = operator.follow(client).await?;
                ensure!(output.contains(&format!(" {address}\n")), "{output}");
                Ok(())
            })
            .await?;
        }
        // `target_session_attrs` verifies the role behind the virtual IP and behind the port for reads.
        operator.until(&operator.localize("psql -Xw \"$DSN host=10.0.0.100\" -c SELECT")).await?;
        operator.until(&operator.localize("psql -Xw \"$DSN host=10.0.0.9 port=5001 target_session_attrs=read-only\" -c SELECT")).await?;
        operator.run("quoratectl switchover --force | grep Successfully").await?;
    }
    // The tests in `applications` run these.
    page.take("Bulk loads and dumps")?;
    page.take("Bulk loads and dumps")?;
    page.finish()?;
    operator.hosts.finish().await
}
