//! Kubernetes API servers as the store. Pods exist only as API objects. The agents run as local processes, each with a kubeconfig for the
//! shipped service account.

use std::fs;
use std::net::SocketAddr;

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use serde_json::{Value, json};
use store_servers::apiserver::{self, ADMIN, Api, Options};
use store_servers::{Plan, manifest};

use super::server::Server;
use super::{ClientNode, Store};
use crate::process::Account;
use crate::sandbox::Sandbox;

/// The namespace of the test clusters.
const NAMESPACE: &str = "default";

/// The kind of object that stores a cluster's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Objects {
    /// Endpoints objects.
    Endpoints,
    /// ConfigMap objects.
    ConfigMaps,
}

/// Returns the options for `count` API servers. With more than one, agents connect directly, using `bypass_api_service`.
const fn options(count: u8) -> Options {
    Options { servers: count, listed: count > 1 }
}

/// The API servers.
#[derive(Debug)]
pub struct Kubernetes {
    objects: Objects,
    plans: Vec<Plan>,
    servers: Vec<Server>,
    /// The etcd behind the API servers. No fault is injected into it.
    _etcd: Vec<Server>,
    account: Account,
}

impl Kubernetes {
    /// Starts `count` API servers, waits until all are ready, and applies the RBAC rules of the manifest for `objects`.
    ///
    /// # Errors
    ///
    /// If the servers are not installed or do not start.
    pub async fn start(sandbox: &Sandbox, count: u8, objects: Objects) -> Result<Self> {
        let options = options(count);
        let mut plans = options.plan(sandbox.network(), sandbox.directory())?;
        let (addresses, mut servers) = Server::start_all(plans.clone(), sandbox)?;
        let etcd = servers.split_off(count.into());
        plans.truncate(count.into());
        let store = Self { objects, plans, servers, _etcd: etcd, account: sandbox.account().clone() };
        for plan in &store.plans {
            Api::at(plan, ADMIN)?.serves().await;
        }
        if options.listed {
            apiserver::list(&addresses).await?;
        }
        for object in manifest::rights(objects == Objects::Endpoints, NAMESPACE)? {
            manifest::apply(&store.api()?, NAMESPACE, &object).await?;
        }
        Ok(store)
    }

    fn api(&self) -> Result<Api> {
        Api::at(self.plans.first().context("there are API servers")?, ADMIN)
    }
}

#[async_trait]
impl Store for Kubernetes {
    fn servers(&self) -> &[Server] {
        &self.servers
    }

    fn endpoints(&self) -> Vec<SocketAddr> {
        self.plans.iter().take(1).map(|plan| plan.address).collect()
    }

    /// Creates the node's pod, and writes a kubeconfig into the node's home directory.
    async fn prepare_node(&self, node: &ClientNode<'_>) -> Result<(&'static str, Value)> {
        let labels = json!({"application": "quorate"});
        let pod = json!({"application": "quorate", "cluster-name": node.scope});
        // Endpoints reject loopback addresses. No client connects to this placeholder.
        let ip = format!("10.0.0.{}", node.index + 1);
        self.api()?.make_pod(NAMESPACE, node.name, &pod, &ip).await?;

        let plan = self.plans.first().context("there are API servers")?;
        let address = node.through.and_then(|through| through.first()).copied().unwrap_or(plan.address);
        let token = self.api()?.account_token(NAMESPACE, manifest::ACCOUNT).await?;
        let mut kubeconfig = apiserver::kubeconfig_for(plan, address, &json!({"token": token}));
        // The server certificate does not cover the proxy's address.
        kubeconfig["clusters"][0]["cluster"]["tls-server-name"] = json!(plan.address.ip().to_string());
        let directory = node.directory.join(".kube");
        fs::create_dir_all(&directory)?;
        fs::write(directory.join("config"), kubeconfig.to_string())?;
        self.account.own(&directory)?;
        self.account.own(&directory.join("config"))?;
        let section = json!({
            "labels": labels,
            "use_endpoints": self.objects == Objects::Endpoints,
            "pod_ip": ip,
            "bypass_api_service": self.plans.len() > 1,
        });
        Ok(("kubernetes", section))
    }

    async fn get(&self, key: &str) -> Result<Option<String>> {
        let key = key.strip_prefix("/service/").context("a key of a cluster")?;
        let (scope, key) = key.split_once('/').context("a key of a cluster")?;
        let collection = if self.objects == Objects::Endpoints { "endpoints" } else { "configmaps" };
        let (path, annotation) = match key {
            "leader" if self.objects == Objects::Endpoints => (format!("endpoints/{scope}"), "leader"),
            "leader" => (format!("configmaps/{scope}-leader"), "leader"),
            "config" | "initialize" | "history" => (format!("{collection}/{scope}-config"), key),
            _ => match key.strip_prefix("members/") {
                Some(member) => (format!("pods/{member}"), "status"),
                None => bail!("nobody has asked for {key} in Kubernetes yet"),
            },
        };
        let object = self.api()?.get(&format!("/api/v1/namespaces/{NAMESPACE}/{path}")).await?;
        Ok(object.and_then(|object| object["metadata"]["annotations"][annotation].as_str().map(str::to_owned)))
    }

    async fn all_healthy(&self) -> Result<()> {
        for plan in &self.plans {
            let (code, body) = Api::at(plan, ADMIN)?.ask("GET", "/readyz", "", None).await?;
            ensure!(code == 200, "{}: {code} {body}", plan.name);
        }
        Ok(())
    }

    /// Counts requests for the resource types that a cluster uses. Watches are counted when they end.
    async fn requests(&self) -> Result<u64> {
        let mut sum = 0;
        for plan in &self.plans {
            let (_, metrics) = Api::at(plan, ADMIN)?.ask("GET", "/metrics", "", None).await?;
            let lines = metrics.as_str().context("text")?.lines().filter(|line| line.starts_with("apiserver_request_total{"));
            let objects = ["configmaps", "endpoints", "pods", "services"].map(|resource| format!("resource=\"{resource}\""));
            let relevant = lines.filter(|line| objects.iter().any(|resource| line.contains(resource)));
            sum += relevant.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum::<u64>();
        }
        Ok(sum)
    }
}
