//! Loads the shipped Kubernetes manifests, so that tests run with the RBAC permissions they grant.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::apiserver::Api;

/// The service account of the manifests.
pub const ACCOUNT: &str = "demo";

/// The Role that lets the account discover the API servers. It lives in their namespace, so all clusters share it.
const API_SERVERS: &str = "quorate-api-servers";

/// Returns the manifest's file name for a cluster that stores its state in Endpoints or in ConfigMaps.
#[must_use]
pub fn name(use_endpoints: bool) -> &'static str {
    if use_endpoints { "endpoints.yaml" } else { "configmaps.yaml" }
}

/// Returns the objects of a manifest, adapted to `namespace`.
///
/// # Errors
///
/// The manifest cannot be read or parsed.
pub fn objects(use_endpoints: bool, namespace: &str) -> Result<Vec<Value>> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../packaging/kubernetes").join(name(use_endpoints));
    let text = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    let mut objects = Vec::new();
    for document in text.split("\n---\n") {
        let mut object: Value = serde_saphyr::from_str(document)?;
        for subject in object.get_mut("subjects").and_then(Value::as_array_mut).into_iter().flatten() {
            subject["namespace"] = namespace.into();
        }
        if object["metadata"]["name"] == format!("{API_SERVERS}-{ACCOUNT}") {
            object["metadata"]["name"] = format!("{API_SERVERS}-{namespace}").into();
        }
        objects.push(object);
    }
    Ok(objects)
}

/// Returns only the manifest's service account, roles and role bindings.
///
/// # Errors
///
/// The manifest cannot be read or parsed.
pub fn rights(use_endpoints: bool, namespace: &str) -> Result<Vec<Value>> {
    let mut objects = objects(use_endpoints, namespace)?;
    objects.retain(|object| matches!(object["kind"].as_str(), Some("ServiceAccount" | "Role" | "RoleBinding")));
    Ok(objects)
}

/// Creates a manifest object in `namespace`, unless the object specifies its own namespace.
///
/// # Errors
///
/// The server rejects the object.
pub async fn apply(api: &Api, namespace: &str, object: &Value) -> Result<()> {
    let kind = object["kind"].as_str().context("a kind")?;
    let group = object["apiVersion"].as_str().context("a version")?;
    let base = if group == "v1" { "/api/v1".to_owned() } else { format!("/apis/{group}") };
    let namespace = object["metadata"]["namespace"].as_str().unwrap_or(namespace);
    let path = format!("{base}/namespaces/{namespace}/{}s?fieldValidation=Strict", kind.to_lowercase());
    let (code, response) = api.ask("POST", &path, "application/json", Some(object)).await?;
    // Another cluster may already have created the shared Role.
    let already_exists = code == 409 && object["metadata"]["name"] == API_SERVERS;
    ensure!(code == 201 || already_exists, "{kind} {}: {code} {response}", object["metadata"]["name"]);
    Ok(())
}
