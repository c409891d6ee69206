//! Tests of election campaigns when the client's TLS or authentication settings differ from the servers'.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dcs_core::election::Leadership;
use dcs_core::{Error, ErrorKind};
use futures::future::try_join_all;
use store_servers::certificates::CertificateDir;
use store_servers::network::Network;
use store_servers::{Servers, consul, etcd, zookeeper};
use tests::poll::WAIT_TIMEOUT;
use tokio::time::timeout;

/// Runs a campaign. Returns `None` if it is still pending after `limit`.
async fn campaign(url: &str, limit: Duration) -> Result<Option<Result<Leadership, Error>>> {
    let election = agent::builtin_stores().open_url(url).await?.election("reports", "a").ttl(Duration::from_secs(6)).start()?;
    Ok(timeout(limit, election.campaign()).await.ok())
}

async fn is_refused(url: String) -> Result<()> {
    let error = campaign(&url, WAIT_TIMEOUT).await?.with_context(|| format!("{url} waits"))?.err().context("it leads")?;
    ensure!(error.kind != ErrorKind::Unavailable, "{url}: {}", error.chain());
    println!("{url}: {}", error.chain());
    Ok(())
}

/// Tries TLS on a plain server, plain text on a TLS server, and an untrusted certificate.
async fn mismatches(scheme: &str, switch: &str, plain: &Servers, tls: &Servers) -> Result<()> {
    let (plain, tls) = (plain.addresses()[0], tls.addresses()[0]);
    let urls = [format!("{scheme}://{plain}?{switch}"), format!("{scheme}://{tls}"), format!("{scheme}://{tls}?{switch}")];
    try_join_all(urls.map(is_refused)).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_mismatch_fails_campaign_on_external_stores() -> Result<()> {
    let certificates = CertificateDir::open().context("`openssl` is not installed")?;
    let authority = certificates.self_signed("authority", "DNS:authority");
    let files = certificates.signed_by(&authority, "server", "DNS:localhost,IP:127.0.0.1", "10");
    let address = Some(Ipv4Addr::LOCALHOST.into());
    {
        let (plain, tls) =
            (etcd::Options::default().start().await?, etcd::Options { address, ..etcd::Options::with_tls(&files) }.start().await?);
        mismatches("etcd3", "protocol=https", &plain, &tls).await?;
        mismatches("etcd", "protocol=https", &plain, &tls).await?;
    }
    let tls = consul::Options { address, tls: Some((files.clone(), authority.cert)), ..consul::Options::default() };
    mismatches("consul", "scheme=https", &consul::Options::default().start().await?, &tls.start().await?).await?;
    let tls = zookeeper::Options { address, ..zookeeper::Options::with_tls(&files) };
    mismatches("zookeeper", "use_ssl=true", &zookeeper::Options::default().start().await?, &tls.start().await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn campaign_fails_when_all_raft_nodes_reject_it() -> Result<()> {
    let (network, directory) = (Network::claim()?, tempfile::tempdir()?);
    let (a, b, down) = (network.free(1, 5010)?, network.free(2, 5010)?, network.free(3, 5010)?);
    let data_dir = directory.path().display();
    let _node = agent::builtin_stores().open_url(&format!("raft://{a}?self_addr={a}&data_dir={data_dir}/a&password=x")).await?;
    is_refused(format!("raft://{a}")).await?;
    is_refused(format!("raft://{a},{b}?self_addr={b}&data_dir={data_dir}/b")).await?;
    let c = network.free(4, 5010)?;
    let undecided = campaign(&format!("raft://{a},{c},{down}?self_addr={c}&data_dir={data_dir}/c"), Duration::from_secs(6)).await?;
    ensure!(undecided.is_none(), "the third node may still make a majority: {undecided:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn proxy_without_backends_is_treated_as_outage() -> Result<()> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    tokio::spawn(async move { while listener.accept().await.is_ok() {} });
    let stores = [("etcd3", ""), ("etcd3", "protocol=https"), ("consul", "scheme=https"), ("zookeeper", ""), ("zookeeper", "use_ssl=true")];
    let waits = stores.map(async |(scheme, switch)| {
        let outcome = campaign(&format!("{scheme}://{address}?{switch}"), Duration::from_secs(6)).await?;
        ensure!(outcome.is_none(), "{scheme} {switch}: {outcome:?}");
        Ok(())
    });
    try_join_all(waits).await.map(drop)
}
