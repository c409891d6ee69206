//! Kubernetes 1.34 API servers backed by one etcd. `scripts/install-servers kubernetes` installs them.
//!
//! No other Kubernetes component runs: no scheduler, controllers or kubelet. Pods are only API objects created by [`Api::make_pod`], and
//! nothing is garbage-collected. An agent under test runs outside any pod. It gets a [`kubeconfig`] through `KUBECONFIG`, and needs a pod
//! object with its name and the cluster's labels. Endpoints reject loopback addresses, so the agent's `pod_ip` and its pod's address are
//! fictitious.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

use crate::certificates::{CertificateDir, Files};
use crate::{Network, Plan, Servers, eventually, network, program};

/// Bearer token of the administrator, who has all permissions.
pub const ADMIN: &str = "admin-token";

/// Bearer token of the user `alice`, who has no permissions unless a role grants them.
pub const ALICE: &str = "alice-token";

/// The first host number for API servers. The etcd servers use lower numbers.
const SERVERS: u8 = network::SERVERS + 10;

/// The address that the servers advertise, because they reject a loopback address. No traffic is sent to it.
const ADVERTISED_ADDRESS: &str = "198.51.100.1";

/// Options for starting API servers.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The number of API servers.
    pub servers: u8,
    /// Whether to list the servers in the `kubernetes` Endpoints object, for clients that bypass the Service.
    pub listed: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self { servers: 1, listed: false }
    }
}

/// Returns the path of `kube-apiserver`.
///
/// # Errors
///
/// The executable is not installed. The message says how to install it.
pub fn installed() -> Result<PathBuf> {
    program("kubernetes-1.34/bin/kube-apiserver", "kubernetes")
}

/// Returns the missing prerequisite for running API servers, with a hint, or `None` if all are installed.
#[must_use]
pub fn missing() -> Option<String> {
    let etcd = || crate::etcd::Version::default().program();
    if let Err(error) = installed().and_then(|_| etcd()) {
        return Some(error.to_string());
    }
    crate::on_the_path("openssl").is_none().then(|| "no `openssl` on the PATH".to_owned())
}

impl Options {
    /// Returns the plans for the API servers, followed by the plan for etcd.
    ///
    /// # Errors
    ///
    /// An executable is not installed, or no port is free.
    pub fn plan(&self, network: &Network, directory: &Path) -> Result<Vec<Plan>> {
        let program = installed()?;
        let etcd = crate::etcd::Options::default().plan(network, directory)?;
        let store = format!("http://{}", etcd[0].address);
        let addresses = (0..self.servers).map(|index| network.free(SERVERS + index, 6443)).collect::<Result<Vec<_>>>()?;
        let keys = Keys::make(&addresses)?;
        let mut plans = Vec::new();
        for (index, address) in addresses.iter().enumerate() {
            let arguments = [
                ("--etcd-servers", store.as_str()),
                ("--bind-address", &address.ip().to_string()),
                ("--secure-port", &address.port().to_string()),
                ("--advertise-address", ADVERTISED_ADDRESS),
                // The tests control the contents of the `kubernetes` Endpoints object.
                ("--endpoint-reconciler-type", "none"),
                ("--tls-cert-file", "server.crt"),
                ("--tls-private-key-file", "server.key"),
                ("--client-ca-file", "ca.crt"),
                ("--token-auth-file", "tokens.csv"),
                ("--authorization-mode", "RBAC"),
                ("--anonymous-auth", "false"),
                ("--service-account-issuer", "https://kubernetes.default.svc"),
                ("--service-account-key-file", "accounts.key"),
                ("--service-account-signing-key-file", "accounts.key"),
                ("--service-cluster-ip-range", "10.96.0.0/16"),
                // Without controllers, the default service account that this plugin assigns to every pod is never created.
                ("--disable-admission-plugins", "ServiceAccount"),
                ("--cert-dir", "."),
                ("--v", "1"),
            ];
            plans.push(Plan {
                name: format!("apiserver{}", index + 1),
                address: *address,
                program: program.clone(),
                arguments: arguments.iter().map(|(option, value)| format!("{option}={value}")).collect(),
                environment: Vec::new(),
                directory: directory.join(format!("apiserver{}", index + 1)),
                files: keys.files(),
                data: "data",
            });
        }
        plans.extend(etcd);
        Ok(plans)
    }

    /// Starts the servers and waits until all are ready.
    ///
    /// # Errors
    ///
    /// A server cannot be started.
    pub async fn start(&self) -> Result<Servers> {
        let servers = Servers::start(|network, directory| self.plan(network, directory))?;
        for index in 0..self.servers.into() {
            Api::of(&servers, index, ADMIN)?.serves().await;
        }
        if self.listed {
            list(&servers.addresses()).await?;
        }
        Ok(servers)
    }
}

/// Lists the servers of a [plan](Options::plan) in the `kubernetes` Endpoints object. This writes directly to etcd, because the API rejects
/// loopback addresses on write but returns any stored value.
///
/// # Errors
///
/// The write to etcd fails.
pub async fn list(planned: &[SocketAddr]) -> Result<()> {
    let (etcd, servers) = planned.split_last().context("there is no etcd")?;
    let subset = |address: &SocketAddr| {
        let ports = json!([{"name": "https", "port": address.port(), "protocol": "TCP"}]);
        json!({"addresses": [{"ip": address.ip().to_string()}], "ports": ports})
    };
    let subsets: Vec<_> = servers.iter().map(subset).collect();
    let metadata = json!({"name": "kubernetes", "namespace": "default"});
    let endpoints = json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": metadata, "subsets": subsets});
    let key = "/registry/services/endpoints/default/kubernetes";
    let put = json!({"key": BASE64_STANDARD.encode(key), "value": BASE64_STANDARD.encode(endpoints.to_string())});
    let client = reqwest::Client::builder().no_proxy().timeout(Duration::from_secs(30)).build()?;
    client.post(format!("http://{etcd}/v3/kv/put")).json(&put).send().await?.error_for_status()?;
    Ok(())
}

/// Certificates, keys and users.
struct Keys(Vec<(&'static str, Vec<u8>)>);

impl Keys {
    fn make(addresses: &[SocketAddr]) -> Result<Self> {
        let certificates = CertificateDir::open().context("no `openssl` on the PATH")?;
        let authority = certificates.self_signed("ca", "DNS:authority");
        // Proxies in front of the servers listen on 127.0.0.1.
        let mut names = vec!["DNS:kubernetes.default.svc".to_owned(), "IP:127.0.0.1".to_owned()];
        names.extend(addresses.iter().map(|address| format!("IP:{}", address.ip())));
        let server = certificates.signed_by(&authority, "server", &names.join(","), "10");
        let accounts = certificates.self_signed("accounts", "DNS:accounts");
        let tokens = format!("{ADMIN},admin,1,\"system:masters\"\n{ALICE},alice,2,\n");
        let read = |path: &Path| std::fs::read(path).context("a file that was just made");
        Ok(Self(vec![
            ("ca.crt", read(&authority.cert)?),
            ("ca.key", read(&authority.key)?),
            ("server.crt", read(&server.cert)?),
            ("server.key", read(&server.key)?),
            ("accounts.key", read(&accounts.key)?),
            ("tokens.csv", tokens.into_bytes()),
        ]))
    }

    fn files(&self) -> Vec<(&'static str, Vec<u8>)> {
        self.0.clone()
    }
}

/// Returns the certificate and key of the CA that the servers trust for client certificates.
#[must_use]
pub fn authority(plan: &Plan) -> Files {
    Files { cert: plan.directory.join("ca.crt"), key: plan.directory.join("ca.key") }
}

/// Returns a kubeconfig with one context, `kind-kind`, that authenticates with `token`.
#[must_use]
pub fn kubeconfig(plan: &Plan, token: &str) -> Value {
    kubeconfig_for(plan, plan.address, &json!({"token": token}))
}

/// Like [`kubeconfig`], with a different server address and arbitrary credentials.
#[must_use]
pub fn kubeconfig_for(plan: &Plan, address: SocketAddr, user: &Value) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": {"server": format!("https://{address}"), "certificate-authority": authority(plan).cert}}],
        "users": [{"name": "test", "user": user}],
        "contexts": [{"name": "kind-kind", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "kind-kind",
    })
}

/// A test client for one API server, authenticated as one user.
#[derive(Clone, Debug)]
pub struct Api {
    client: reqwest::Client,
    base: String,
    token: String,
}

impl Api {
    /// Creates a client for the server at `index`.
    ///
    /// # Errors
    ///
    /// The server's CA certificate cannot be parsed.
    pub fn of(servers: &Servers, index: usize, token: &str) -> Result<Self> {
        Self::at(servers.plan(index), token)
    }

    /// Creates a client for the server described by `plan`, regardless of which runner started it.
    ///
    /// # Errors
    ///
    /// The plan has no valid CA certificate.
    pub fn at(plan: &Plan, token: &str) -> Result<Self> {
        let authority = plan.files.iter().find(|(name, _)| *name == "ca.crt").context("it is no API server")?;
        let authority = reqwest::Certificate::from_pem(&authority.1)?;
        let client = reqwest::Client::builder().tls_certs_only([authority]).timeout(Duration::from_secs(30)).no_proxy().build()?;
        Ok(Self { client, base: format!("https://{}", plan.address), token: token.to_owned() })
    }

    /// Returns a client for the same server that authenticates with `token`.
    #[must_use]
    pub fn as_user(&self, token: &str) -> Self {
        Self { token: token.to_owned(), ..self.clone() }
    }

    /// Sends a request and returns the status code and body. A body that is not JSON is returned as a string.
    ///
    /// # Errors
    ///
    /// The request is invalid or gets no response.
    pub async fn ask(&self, method: &str, path: &str, media: &str, body: Option<&Value>) -> Result<(u16, Value)> {
        let mut request = self.client.request(method.parse()?, format!("{}{path}", self.base)).bearer_auth(&self.token);
        if let Some(body) = body {
            request = request.header("Content-Type", media).body(body.to_string());
        }
        let response = request.send().await?;
        let code = response.status().as_u16();
        let text = response.text().await?;
        Ok((code, serde_json::from_str(&text).unwrap_or(Value::String(text))))
    }

    /// Reads an object. Returns `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// The request fails, or the status is neither 200 nor 404.
    pub async fn get(&self, path: &str) -> Result<Option<Value>> {
        match self.ask("GET", path, "", None).await? {
            (200, value) => Ok(Some(value)),
            (404, _) => Ok(None),
            (code, value) => anyhow::bail!("GET {path}: {code} {value}"),
        }
    }

    /// Creates an object unless it already exists.
    ///
    /// # Errors
    ///
    /// The request fails or is rejected.
    pub async fn create(&self, collection: &str, object: &Value) -> Result<()> {
        let (code, response) = self.ask("POST", collection, "application/json", Some(object)).await?;
        ensure!(matches!(code, 200 | 201 | 409), "POST {collection}: {code} {response}");
        Ok(())
    }

    /// Applies a JSON merge patch to an object.
    ///
    /// # Errors
    ///
    /// The request fails or is rejected.
    pub async fn patch(&self, path: &str, patch: &Value) -> Result<Value> {
        let (code, response) = self.ask("PATCH", path, "application/merge-patch+json", Some(patch)).await?;
        ensure!(code == 200, "PATCH {path}: {code} {response}");
        Ok(response)
    }

    /// Deletes an object without a grace period. A missing object is not an error.
    ///
    /// # Errors
    ///
    /// The request fails or is rejected.
    pub async fn delete(&self, path: &str) -> Result<()> {
        let now = json!({"gracePeriodSeconds": 0});
        let (code, response) = self.ask("DELETE", path, "application/json", Some(&now)).await?;
        ensure!(matches!(code, 200 | 202 | 404), "DELETE {path}: {code} {response}");
        Ok(())
    }

    /// Creates a namespace.
    ///
    /// # Errors
    ///
    /// The request fails or is rejected.
    pub async fn make_namespace(&self, name: &str) -> Result<()> {
        self.create("/api/v1/namespaces", &json!({"metadata": {"name": name}})).await
    }

    /// Creates a pod object whose status reports it as running at `ip`.
    ///
    /// # Errors
    ///
    /// The pod cannot be created, or its status cannot be set.
    pub async fn make_pod(&self, namespace: &str, name: &str, labels: &Value, ip: &str) -> Result<()> {
        let pods = format!("/api/v1/namespaces/{namespace}/pods");
        let spec = json!({"containers": [{"name": "postgresql", "image": "postgresql"}]});
        self.create(&pods, &json!({"metadata": {"name": name, "labels": labels}, "spec": spec})).await?;
        let status = json!({"status": {"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}]}});
        self.patch(&format!("{pods}/{name}/status"), &status).await.map(drop)
    }

    /// Creates a service account and returns a token like the one mounted into a pod.
    ///
    /// # Errors
    ///
    /// The account or the token cannot be created.
    pub async fn make_account(&self, namespace: &str, name: &str) -> Result<String> {
        let accounts = format!("/api/v1/namespaces/{namespace}/serviceaccounts");
        self.create(&accounts, &json!({"metadata": {"name": name}})).await?;
        self.account_token(namespace, name).await
    }

    /// Issues a new token for a service account.
    ///
    /// # Errors
    ///
    /// The token request fails or is rejected.
    pub async fn account_token(&self, namespace: &str, name: &str) -> Result<String> {
        let path = format!("/api/v1/namespaces/{namespace}/serviceaccounts/{name}/token");
        // Two tokens issued in the same second with the same lifetime would be identical.
        let seconds = 3600 + fastrand::u32(..100_000);
        let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {"expirationSeconds": seconds}});
        let (code, response) = self.ask("POST", &path, "application/json", Some(&request)).await?;
        ensure!(code == 201, "POST {path}: {code} {response}");
        Ok(response["status"]["token"].as_str().context("a token")?.to_owned())
    }

    /// Waits until the server is ready, including its default roles and namespaces.
    ///
    /// # Panics
    ///
    /// The server is not ready within 90 seconds.
    pub async fn serves(&self) {
        eventually("the API server is ready", Duration::from_secs(90), || async {
            for path in ["/readyz", "/api/v1/namespaces/default"] {
                match self.ask("GET", path, "", None).await {
                    Ok((200, _)) => {}
                    Ok((code, response)) => return Err(format!("{path}: {code} {response}")),
                    Err(error) => return Err(format!("{path}: {error:#}")),
                }
            }
            Ok(())
        })
        .await;
    }
}
