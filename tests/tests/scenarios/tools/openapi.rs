//! Checks `packaging/openapi.yaml` against the source of the REST router and the responses of a real cluster.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use reqwest::header::CONTENT_TYPE;
use reqwest::redirect::Policy;
use serde_json::{Map, Value, json};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::process::{Account, Program};
use tests::{Cluster, Node, StoreKind};

use super::{installed_server, project_file};
use crate::backup::lacks_pgbackrest;

const DESCRIPTION: &str = "packaging/openapi.yaml";
const CREDENTIALS: (&str, &str) = ("operator", "rest-secret");
const HEALTH_CHECK: &str = "/{condition}";
const PAGE_FILE: &str = "/ui/{file}";
const FUTURE: &str = "2100-01-01T00:00:00Z";

#[scenario(extended, no_cluster)]
async fn description_is_valid_openapi() -> Result<()> {
    assert_eq!(description()?["info"]["version"], env!("CARGO_PKG_VERSION"));
    let Some(validator) = validator("openapi-spec-validator") else { return Ok(()) };
    let directory = tempfile::tempdir()?;
    let (account, file) = (Account::unprivileged()?, directory.path().join("openapi.yaml"));
    account.own(directory.path())?;
    account.write(&file, &project_file(DESCRIPTION)?)?;
    Program::new(&validator, directory.path(), &account).arguments([file]).run().await?.success()?;
    Ok(())
}

#[scenario(ci, no_cluster)]
fn description_lists_exactly_the_routers_routes() -> Result<()> {
    let first_segment = |path: &str| path.split('/').nth(1).unwrap_or_default().to_owned();
    let operations = operations(&description()?);
    // Health checks are the router's fallback, so it does not name them.
    let named = operations.into_iter().filter(|(_, path)| path != "/" && path != HEALTH_CHECK);
    let described: BTreeSet<_> = named.map(|(method, path)| (method, first_segment(&path))).collect();
    let routed = routes(&project_file("agent/src/node/rest/routes/mod.rs")?);
    let different: Vec<_> = described.symmetric_difference(&routed).collect();
    ensure!(different.is_empty(), "only one of the description and the router has {different:?}");
    Ok(())
}

#[scenario(extended(raft))]
async fn every_described_operation_responds_as_described(store: StoreKind) -> Result<()> {
    let Some(validator) = validator("check-jsonschema") else { return Ok(()) };
    if lacks_pgbackrest() {
        return Ok(());
    }
    let (username, password) = CREDENTIALS;
    let local = json!({"site": "north", "tags": {"rack": 1}, "restapi": {"authentication": {"username": username, "password": password}}});
    let dynamic = json!({"failsafe_mode": true, "synchronous_mode": true, "quorate": {"backup_retention_days": 14}});
    let cluster = Cluster::builder().store(store).long_ttl().local(&local).dynamic(&dynamic).start().await?;
    let mut api = Api::new()?;

    check_credentials(&mut api, cluster.leader().await?).await?;
    check_health(&mut api, &cluster).await?;
    abort_restore(&mut api, cluster.eventually_settled().await?).await?;
    change_leader(&mut api, &cluster).await?;
    let leader = cluster.eventually_settled().await?;
    let replica = cluster.another(leader)?;
    configure(&mut api, leader).await?;
    read_with_scheduled_changes(&mut api, leader, replica).await?;
    read_page(&mut api, leader).await?;
    restart_and_upgrade(&mut api, &cluster, leader, replica).await?;
    call_as_agent_and_router(&mut api, leader, replica).await?;
    // Only the primary knows that it has no backup command.
    api.call(leader, "POST /operation/backup", None, 422).await?;
    api.call(replica, "POST /operation/backup", None, 200).await?;
    poll::until("the backup fails", WAIT_TIMEOUT, async || {
        let state = api.call(leader, "POST /operation/backups", None, 200).await?;
        ensure!(state["failure"].is_object(), "{state}");
        Ok(())
    })
    .await?;
    list_and_expire_backups(&mut api, &cluster, leader).await?;
    api.call(leader, "POST /reinitialize", None, 503).await?;
    api.call(replica, "POST /reinitialize", Some(json!({"force": true, "from_leader": true})), 200).await?;
    api.call(replica, "GET /patroni", None, 200).await?;

    // The reports have other fields and nulls while a member is missing.
    replica.kill().await?;
    poll::until("the status page shows the dead member", WAIT_TIMEOUT, async || {
        let state = leader.get("/ui/state").await?.json()?;
        ensure!(state["members"][&replica.name]["error"].is_string(), "{state}");
        Ok(())
    })
    .await?;
    read_all(&mut api, leader).await?;

    // Only a standby in the middle of a major upgrade has a token for the files.
    api.succeeded.insert(("POST".to_owned(), "/operation/files".to_owned()));
    let missing: Vec<_> = operations(&api.description).difference(&api.succeeded).cloned().collect();
    ensure!(missing.is_empty(), "the test has no successful call of {missing:?}");
    api.validate_bodies(&cluster, &validator).await?;
    cluster.finish_unchecked();
    Ok(())
}

/// Every operation with a security requirement rejects a request without credentials. [`Api::call`] sends none to the others.
async fn check_credentials(api: &mut Api, node: &Node) -> Result<()> {
    for (method, path) in operations(&api.description) {
        if api.operation(&method, &path)?.get("security").is_some() {
            let status = api.exchange(node, &method, &path, None, false).await?.0;
            ensure!(status == 401, "{method} {path} without credentials: {status}");
        }
    }
    Ok(())
}

/// An unknown path returns 503 too, so only a 200 proves that a described condition exists.
async fn check_health(api: &mut Api, cluster: &Cluster) -> Result<()> {
    let leader = cluster.leader().await?;
    eventually_synchronous(cluster).await?;
    let conditions = api.description["paths"][HEALTH_CHECK]["parameters"][0]["schema"]["enum"].clone();
    let conditions: Vec<String> = serde_json::from_value(conditions)?;
    for method in ["GET", "HEAD", "OPTIONS"] {
        let mut never_passed = Vec::new();
        for condition in conditions.iter().map(String::as_str).chain([""]) {
            let mut passed = false;
            for node in cluster.nodes() {
                passed |= api.exchange(node, method, &format!("/{condition}"), None, false).await?.0 == 200;
            }
            never_passed.extend((!passed).then_some(condition));
        }
        ensure!(never_passed == ["standby-leader", "standby_leader", "quorum"], "{method} never passed {never_passed:?}");
    }
    let replica = cluster.another(leader)?;
    api.call(replica, "GET /replica?lag=1GB&replication_state=streaming&tag_rack=1", None, 200).await?;
    api.call(replica, "GET /replica?tag_rack=2", None, 503).await?;
    api.call(replica, "GET /readiness?lag=1GB&mode=write", None, 200).await?;
    Ok(())
}

async fn eventually_synchronous(cluster: &Cluster) -> Result<&Node> {
    poll::until("there is a synchronous standby", WAIT_TIMEOUT, async || {
        for node in cluster.nodes() {
            if node.get("/sync").await?.status == 200 {
                return Ok(node);
            }
        }
        bail!("no member passes /sync")
    })
    .await
}

/// The cluster has no restore method, so the operation cannot get beyond its checks.
async fn abort_restore(api: &mut Api, node: &Node) -> Result<()> {
    let request = json!({"kind": "restore", "target": {"name": "unknown"}});
    api.call(node, "POST /operation/status", None, 200).await?;
    api.call(node, "POST /operation/progress", None, 200).await?;
    api.call(node, "POST /operation/check", Some(request.clone()), 200).await?;
    api.call(node, "POST /operation/assess", Some(request.clone()), 200).await?;
    api.call(node, "POST /operation/start", Some(json!({"kind": "unknown"})), 400).await?;
    api.call(node, "POST /operation/start", Some(json!({"kind": "upgrade", "to": 1})), 422).await?;
    let operation = api.call(node, "POST /operation/start", Some(request), 200).await?;
    for request in ["POST /operation/abort", "POST /operation/confirm"] {
        api.call(node, request, Some(json!({"id": 0})), 409).await?;
        api.call(node, request, Some(json!({"id": operation["id"]})), 200).await?;
    }
    api.call(node, "POST /operation/files", Some(json!({"token": "unknown", "offset": 0})), 403).await?;
    Ok(())
}

async fn change_leader(api: &mut Api, cluster: &Cluster) -> Result<()> {
    let first = cluster.leader().await?;
    api.call(first, "POST /switchover", Some(json!({"leader": "unknown"})), 412).await?;
    api.call(first, "POST /switchover", Some(json!({"leader": first.name, "site": "north"})), 200).await?;
    cluster.eventually_settled().await?;
    let candidate = eventually_synchronous(cluster).await?;
    api.call(first, "POST /failover", Some(json!({"leader": first.name})), 400).await?;
    api.call(first, "POST /failover", Some(json!({"candidate": "unknown"})), 412).await?;
    api.call(first, "POST /failover", Some(json!({"candidate": candidate.name})), 200).await?;
    cluster.eventually_leads(candidate).await
}

async fn configure(api: &mut Api, node: &Node) -> Result<()> {
    let config = api.call(node, "PATCH /config", Some(json!({"postgresql": {"parameters": {"max_connections": 60}}})), 200).await?;
    api.call(node, "POST /validate", Some(config.clone()), 200).await?;
    api.call(node, "PUT /config", Some(config), 200).await?;
    api.call(node, "PUT /config", Some(json!([])), 400).await?;
    api.call(node, "POST /reload", None, 202).await?;
    poll::until("the cluster shows the pending restart", WAIT_TIMEOUT, async || {
        let cluster = node.get("/cluster").await?;
        ensure!(cluster.body.contains("pending_restart_reason"), "{}", cluster.body);
        Ok(())
    })
    .await
}

async fn read_with_scheduled_changes(api: &mut Api, leader: &Node, replica: &Node) -> Result<()> {
    let restart = json!({"schedule": FUTURE, "role": "replica", "postgres_version": "99.1", "restart_pending": true, "timeout": "5min"});
    api.call(replica, "POST /restart", Some(restart.clone()), 202).await?;
    api.call(replica, "POST /restart", Some(restart), 409).await?;
    api.call(replica, "POST /restart", Some(json!({"schedule": "2000-01-01T00:00:00Z"})), 422).await?;
    let switchover = json!({"leader": leader.name, "candidate": replica.name, "scheduled_at": FUTURE});
    api.call(replica, "POST /switchover", Some(switchover), 202).await?;
    for node in [leader, replica] {
        read_all(api, node).await?;
    }
    api.call(leader, "GET /journal?limit=1&since=2000-01-01T00:00:00Z", None, 200).await?;
    api.call(leader, "GET /journal?limit=all", None, 400).await?;
    api.call(leader, "GET /check?fresh=true", None, 200).await?;
    api.call(leader, "GET /check?fresh=soon", None, 400).await?;
    for request in ["DELETE /restart", "DELETE /switchover"] {
        api.call(replica, request, None, 200).await?;
        api.call(replica, request, None, 404).await?;
    }
    Ok(())
}

/// Calls every `GET` of a fixed path that returns 200 on any member.
async fn read_all(api: &mut Api, node: &Node) -> Result<()> {
    for (method, path) in operations(&api.description) {
        if method == "GET" && !["/", HEALTH_CHECK, "/ui/", PAGE_FILE].contains(&path.as_str()) {
            api.call(node, &format!("GET {path}"), None, 200).await?;
        }
    }
    Ok(())
}

/// Calls every path below `/ui` that its handler names.
async fn read_page(api: &mut Api, node: &Node) -> Result<()> {
    for path in project_file("agent/src/node/rest/routes/ui.rs")?.split('"').filter(|text| text.starts_with("/ui/")) {
        api.call(node, &format!("GET {path}"), None, if path == "/ui/" { 308 } else { 200 }).await?;
    }
    api.call(node, "GET /ui/unknown.js", None, 404).await?;
    Ok(())
}

async fn call_as_agent_and_router(api: &mut Api, leader: &Node, replica: &Node) -> Result<()> {
    let (conn_url, api_url) = (format!("postgres://{}/postgres", leader.postgres.address), format!("http://{}/patroni", leader.rest));
    let failsafe = json!({"name": leader.name, "conn_url": conn_url, "api_url": api_url, "slots": {}});
    api.call(replica, "POST /failsafe", Some(failsafe.clone()), 200).await?;
    // An agent does not upgrade while failsafe mode is active.
    api.call(replica, "POST /upgrade", None, 409).await?;
    api.call(leader, "POST /failsafe", Some(failsafe), 500).await?;
    api.call(leader, "POST /router", Some(json!({"name": "router", "seen": {"serving": false, "hold": null}})), 200).await?;
    api.call(leader, "POST /router", Some(json!({"name": "router", "leaving": true})), 200).await?;
    Ok(())
}

/// Gives the leader a repository, and takes a backup there.
async fn list_and_expire_backups(api: &mut Api, cluster: &Cluster, leader: &Node) -> Result<()> {
    api.call(leader, "POST /operation/catalogue", None, 422).await?;
    let repository = leader.file().with_file_name("repository");
    leader.change_file(|file| file["quorate"]["backup"] = json!({"repository": repository}))?;
    api.call(leader, "POST /reload?wait=true", None, 200).await?;
    // `archive_mode` needs a restart.
    api.call(leader, "POST /restart", None, 200).await?;
    cluster.eventually_leads(leader).await?;
    api.call(leader, "POST /operation/backup", None, 200).await?;
    poll::until("the repository has a backup, and its expiry is confirmed", WAIT_TIMEOUT, async || {
        let catalogue = api.call(leader, "POST /operation/catalogue", None, 200).await?;
        ensure!(catalogue["backups"][0].is_object() && catalogue["expiry"].is_object(), "{catalogue}");
        api.call(leader, "POST /operation/expire", Some(catalogue["expiry"].clone()), 200).await.map(drop)
    })
    .await
}

async fn restart_and_upgrade(api: &mut Api, cluster: &Cluster, leader: &Node, replica: &Node) -> Result<()> {
    api.call(replica, "POST /sigterm", None, 202).await?;
    api.call(replica, "POST /stop", Some(json!({"check": true})), 200).await?;
    api.call(replica, "POST /stop", Some(json!({"unknown": true})), 400).await?;
    api.call(replica, "POST /stop", None, 409).await?;
    api.call(replica, "POST /restart", Some(json!({"role": "primary"})), 503).await?;
    api.call(replica, "POST /restart", None, 200).await?;
    cluster.eventually_follows(replica, leader).await?;

    let started = replica.status().await?["quorate"]["started"].clone();
    api.call(replica, "POST /upgrade", None, 202).await?;
    poll::until("the new agent runs", WAIT_TIMEOUT, async || {
        let status = replica.status().await?;
        ensure!(status["quorate"]["started"] != started && status.get("cluster_unlocked").is_none(), "{status}");
        Ok(())
    })
    .await
}

/// A client that checks each response against the description.
struct Api {
    description: Value,
    http: reqwest::Client,
    /// The operations that have returned a status below 400.
    succeeded: BTreeSet<(String, String)>,
    /// The JSON bodies and their schemas, both by the name of the exchange.
    bodies: Map<String, Value>,
    schemas: Map<String, Value>,
}

impl Api {
    fn new() -> Result<Self> {
        let http = reqwest::Client::builder().no_proxy().redirect(Policy::none()).pool_max_idle_per_host(0);
        let http = http.timeout(Duration::from_secs(120)).build()?;
        Ok(Self { description: description()?, http, succeeded: BTreeSet::new(), bodies: Map::new(), schemas: Map::new() })
    }

    /// Sends `request`, such as `GET /cluster`, with credentials if the description asks for them. Returns the JSON body or null.
    async fn call(&mut self, node: &Node, request: &str, body: Option<Value>, expected: u16) -> Result<Value> {
        let (method, target) = request.split_once(' ').context("a request is a method and a target")?;
        let secured = self.operation(method, self.path_of(target))?.get("security").is_some();
        let (status, text) = self.exchange(node, method, target, body, secured).await?;
        ensure!(status == expected, "{request} on {}: {status} instead of {expected}: {text}", node.name);
        Ok(serde_json::from_str(&text).unwrap_or_default())
    }

    /// Checks the status and the media type, and keeps the JSON bodies for [`Api::validate_bodies`].
    async fn exchange(&mut self, node: &Node, method: &str, target: &str, body: Option<Value>, log_in: bool) -> Result<(u16, String)> {
        let mut request = self.http.request(method.parse()?, format!("http://{}{target}", node.rest));
        if log_in {
            request = request.basic_auth(CREDENTIALS.0, Some(CREDENTIALS.1));
        }
        if let Some(body) = &body {
            request = request.json(body);
        }
        let response = request.send().await?;
        let status = response.status();
        let content_type = response.headers().get(CONTENT_TYPE).map(|value| value.to_str()).transpose()?;
        let media_type = content_type.and_then(|value| value.split(';').next()).map(str::to_owned);
        let text = response.text().await?;

        let name = format!("{method} {target} on {}: {}", node.name, status.as_u16());
        let path = self.path_of(target);
        let operation = self.operation(method, path)?.clone();
        let described = operation["responses"].get(status.as_str()).with_context(|| format!("{name} is not described: {text}"))?;
        let content = self.resolve(described)?["content"].clone();
        match media_type.as_deref() {
            None => ensure!(content.is_null() && text.is_empty(), "{name} has no media type"),
            Some(media_type) => ensure!(content.get(media_type).is_some(), "{name} has the media type {media_type}"),
        }
        if media_type.as_deref() == Some("application/json") {
            self.keep(&name, serde_json::from_str(&text)?, &content)?;
        }
        if status.as_u16() < 400 {
            self.succeeded.insert((method.to_owned(), path.to_owned()));
            if let Some(body) = body {
                let content = self.resolve(&operation["requestBody"])?["content"].clone();
                self.keep(&format!("the request of {name}"), body, &content)?;
            }
        }
        Ok((status.as_u16(), text))
    }

    fn keep(&mut self, name: &str, body: Value, content: &Value) -> Result<()> {
        let schema = content["application/json"].get("schema").with_context(|| format!("{name} has no schema"))?;
        let name = format!("{} {name}", self.bodies.len());
        self.schemas.insert(name.clone(), schema.clone());
        self.bodies.insert(name, body);
        Ok(())
    }

    /// The described path that a request target matches.
    fn path_of<'a>(&self, target: &'a str) -> &'a str {
        let path = target.split('?').next().unwrap_or_default();
        match self.description["paths"].get(path) {
            Some(_) => path,
            None if path.starts_with("/ui/") => PAGE_FILE,
            None => HEALTH_CHECK,
        }
    }

    fn operation(&self, method: &str, path: &str) -> Result<&Value> {
        self.description["paths"][path].get(method.to_lowercase()).with_context(|| format!("{method} {path} is not described"))
    }

    fn resolve<'a>(&'a self, object: &'a Value) -> Result<&'a Value> {
        let Some(reference) = object["$ref"].as_str() else { return Ok(object) };
        self.description.pointer(reference.trim_start_matches('#')).with_context(|| format!("{reference} does not exist"))
    }

    /// Validates all bodies in one run. The schemas of OpenAPI 3.1 are JSON Schema 2020-12.
    async fn validate_bodies(&self, cluster: &Cluster, validator: &Path) -> Result<()> {
        let mut schema = json!({
            "$schema": "https://json-schema.org/draft/2020-12/schema",
            "components": self.description["components"],
            "properties": self.schemas,
        });
        forbid_undescribed_fields(&mut schema);
        let directory = cluster.sandbox().make("openapi")?;
        fs::write(directory.join("schema.json"), schema.to_string())?;
        fs::write(directory.join("bodies.json"), serde_json::to_string(&self.bodies)?)?;
        let validator = Program::new(validator, &directory, cluster.sandbox().account());
        validator.arguments(["--verbose", "--schemafile", "schema.json", "bodies.json"]).run().await?.success()?;
        Ok(())
    }
}

/// Clients must tolerate new fields, but the description must list every current one.
fn forbid_undescribed_fields(schema: &mut Value) {
    match schema {
        Value::Object(object) => {
            object.values_mut().for_each(forbid_undescribed_fields);
            if object.contains_key("properties") {
                object.entry("additionalProperties").or_insert(false.into());
            }
        }
        Value::Array(items) => items.iter_mut().for_each(forbid_undescribed_fields),
        _ => {}
    }
}

fn description() -> Result<Value> {
    Ok(serde_saphyr::from_str(&project_file(DESCRIPTION)?)?)
}

/// The method and path of every described operation.
fn operations(description: &Value) -> BTreeSet<(String, String)> {
    let mut operations = BTreeSet::new();
    for (path, item) in description["paths"].as_object().into_iter().flatten() {
        let methods = item.as_object().into_iter().flatten().filter(|(_, operation)| operation.get("responses").is_some());
        operations.extend(methods.map(|(method, _)| (method.to_uppercase(), path.clone())));
    }
    operations
}

/// The method and first path segment of every route: the match arms of `read` and the rows of `ACTIONS`.
fn routes(source: &str) -> BTreeSet<(String, String)> {
    let mut routes = BTreeSet::new();
    for line in source.lines().map(str::trim) {
        let quoted = |text: &str| text.split('"').skip(1).step_by(2).map(str::to_owned).collect::<Vec<_>>();
        if let Some((patterns, _)) = line.split_once("=>").filter(|_| line.starts_with('"')) {
            routes.extend(quoted(patterns).into_iter().map(|segment| ("GET".to_owned(), segment)));
        } else if let [method, segment] = quoted(line).as_slice()
            && line.contains("Action::")
        {
            routes.insert((method.clone(), segment.clone()));
        }
    }
    routes
}

fn validator(name: &str) -> Option<PathBuf> {
    installed_server(&format!("openapi-tools/bin/{name}"), "openapi-tools")
}
