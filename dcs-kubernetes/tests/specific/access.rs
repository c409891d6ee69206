//! Authentication and server certificate verification.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use dcs_core::{Dcs, Deadline, ErrorKind, Fate};
use dcs_kubernetes::Config;
use serde_json::{Value, json};
use store_servers::Servers;
use store_servers::apiserver::{ADMIN, authority, kubeconfig_for};
use store_servers::certificates::CertificateDir;

use crate::support::fault_proxy::{Fault, FaultProxy, Request};
use crate::support::new_file;
use crate::{Fixture, Outcome};

/// Grants `subject`, a user or a service account, the permissions that a member needs.
async fn allow(fixture: &Fixture, subject: Value) -> Outcome {
    let namespace = &fixture.namespace;
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces";
    let role = json!({"metadata": {"name": "member"}, "rules": [
        {"apiGroups": [""], "resources": ["endpoints", "configmaps", "pods", "services"], "verbs": ["*"]}]});
    fixture.api.create(&format!("{rbac}/{namespace}/roles"), &role).await?;
    let binding = json!({"metadata": {"name": format!("member-{}", fastrand::u32(..))}, "subjects": [subject],
        "roleRef": {"kind": "Role", "name": "member", "apiGroup": "rbac.authorization.k8s.io"}});
    Ok(fixture.api.create(&format!("{rbac}/{namespace}/rolebindings"), &binding).await?)
}

pub(super) async fn rotated_token_is_reread_after_first_rejection(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_endpoints(Arc::clone(&servers)).await?;
    let first = fixture.api.make_account(&fixture.namespace, "quorate").await?;
    allow(&fixture, json!({"kind": "ServiceAccount", "name": "quorate", "namespace": fixture.namespace})).await?;
    let file = new_file(&servers, "token");
    std::fs::write(&file, &first)?;
    let proxy = FaultProxy::start(&servers).await?;
    let config = fixture.config_through(&proxy, &json!({"tokenFile": file}), &fixture.section())?;
    let a = fixture.member_with("a", "10.0.0.1", config).await?;
    a.acquire().await?;
    // Rotate the token: write the new one to the file, and reject the old one from now on.
    let second = fixture.api.account_token(&fixture.namespace, "quorate").await?;
    assert_ne!(first, second);
    for kind in [Request::Get, Request::Patch, Request::PatchPod, Request::Watch, Request::List] {
        proxy.inject(kind, Fault::RejectToken(first.clone()), usize::MAX);
    }
    std::fs::write(&file, &second)?;
    a.renew().await?;
    a.dcs.load(a.deadline()).await?;
    a.touch("running", "primary").await?;
    assert_eq!(proxy.requests_with_status(401).len(), 1, "one question was enough to notice");

    // The file briefly holds an invalid token. The renewal keeps the lock, and succeeds once a valid token is written.
    std::fs::write(&file, "garbage")?;
    for kind in [Request::Get, Request::Patch] {
        proxy.inject(kind, Fault::RejectToken(second.clone()), usize::MAX);
    }
    let third = fixture.api.account_token(&fixture.namespace, "quorate").await?;
    let write = async {
        tokio::time::sleep(crate::TIMING.loop_wait).await;
        std::fs::write(&file, &third)
    };
    let (kept, written) = tokio::join!(a.renew(), write);
    written?;
    kept
}

pub(super) async fn kubeconfig_authenticates_by_token_certificate_or_plugin(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_config_maps(Arc::clone(&servers)).await?;
    allow(&fixture, json!({"kind": "User", "name": "carol", "apiGroup": "rbac.authorization.k8s.io"})).await?;
    let plan = servers.plan(0);
    let workshop = CertificateDir::open().ok_or("no openssl")?;
    let carol = workshop.signed_by(&authority(plan), "carol", "DNS:carol", "10");
    let inline = |path: &std::path::Path| Ok::<_, std::io::Error>(STANDARD.encode(std::fs::read(path)?));
    let inline_ca = inline(&authority(plan).cert)?;
    let users = [
        ("token", json!({"token": ADMIN})),
        ("certificate in files", json!({"client-certificate": carol.cert, "client-key": carol.key})),
        ("inline certificate", json!({"client-certificate-data": inline(&carol.cert)?, "client-key-data": inline(&carol.key)?})),
        (
            "program",
            json!({"exec": {"apiVersion": "client.authentication.k8s.io/v1", "command": "sh", "interactiveMode": "Never", "args": ["-c",
            format!(r#"echo '{{"apiVersion":"client.authentication.k8s.io/v1","kind":"ExecCredential","status":{{"token":"{ADMIN}"}}}}'"#)]}}),
        ),
    ];
    for (number, (what, user)) in users.into_iter().enumerate() {
        for (how, change) in [
            ("file", json!({})),
            ("inline CA", json!({"certificate-authority-data": inline_ca})),
            ("unverified", json!({"insecure-skip-tls-verify": true})),
        ] {
            let mut config = kubeconfig_for(plan, plan.address, &user);
            if change != json!({}) {
                let mut cluster = change.clone();
                cluster["server"] = config["clusters"][0]["cluster"]["server"].clone();
                config["clusters"][0]["cluster"] = cluster;
            }
            let path = new_file(&servers, "kubeconfig");
            std::fs::write(&path, config.to_string())?;
            let config = Config::from_section(&fixture.section())?.with_kubeconfig(path);
            let member =
                fixture.member_with(&format!("m{number}"), "10.0.0.1", config).await.map_err(|error| format!("{what}, {how}: {error}"))?;
            member.touch("running", "replica").await.map_err(|error| format!("{what}, {how}: {}", error.chain()))?;
        }
    }
    // The configured context is selected, so an unknown context is an error.
    let mut section = fixture.section();
    section.insert("context".to_owned(), "another".into());
    let path = new_file(&servers, "kubeconfig");
    std::fs::write(&path, kubeconfig_for(plan, plan.address, &json!({"token": ADMIN})).to_string())?;
    let member = fixture.without_pod("a", Config::from_section(&section)?.with_kubeconfig(path));
    let error = member.dcs.load(member.deadline()).await.err().ok_or("there is no such context")?;
    assert_eq!(error.kind, ErrorKind::Misconfigured);
    assert!(error.chain().contains("another"), "{}", error.chain());
    Ok(())
}

pub(super) async fn untrusted_ca_fails_with_certificate_error(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_config_maps(Arc::clone(&servers)).await?;
    let workshop = CertificateDir::open().ok_or("no openssl")?;
    let untrusted = workshop.self_signed("stranger", "DNS:stranger");
    let mut section = fixture.section();
    section.insert("cacert".to_owned(), untrusted.cert.display().to_string().into());
    let member = fixture.without_pod("a", crate::as_admin(&servers, &section)?);
    let error = member.dcs.load(member.deadline()).await.err().ok_or("nobody knows it")?;
    assert_eq!((error.kind, error.fate), (ErrorKind::Unavailable, Fate::NotApplied), "{}", error.chain());
    assert!(error.chain().contains("certificate"), "{}", error.chain());
    // A reload with the correct CA takes effect without a restart.
    member.dcs.set_access(&crate::as_admin(&servers, &fixture.section())?).await?;
    store_servers::eventually("it works with the right one", crate::WAIT_TIMEOUT, || async {
        member.dcs.load(member.deadline()).await.map(drop).map_err(|error| error.chain())
    })
    .await;
    // A reload with a mistyped path fails and leaves the client working.
    section.insert("cacert".to_owned(), "/nonexistent/ca.crt".into());
    let error = member.dcs.set_access(&crate::as_admin(&servers, &section)?).await.err().ok_or("there is no such file")?;
    assert!(error.chain().contains("/nonexistent/ca.crt"), "{}", error.chain());
    member.dcs.initialize(dcs_core::InitializeWrite::CreateOnly, "1", member.deadline()).await?;
    // An unknown token is denied.
    let user = json!({"token": "nobody"});
    let member = fixture.without_pod("a", crate::with_kubeconfig(&servers, &fixture.section(), servers.addresses()[0], &user)?);
    let error = member.dcs.load(member.deadline()).await.err().ok_or("nobody knows who asks")?;
    assert_eq!(error.kind, ErrorKind::Denied, "{}", error.chain());
    Ok(())
}

pub(super) async fn pod_authenticates_with_service_account_files(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_endpoints(Arc::clone(&servers)).await?;
    let token = fixture.api.make_account(&fixture.namespace, "quorate").await?;
    allow(&fixture, json!({"kind": "ServiceAccount", "name": "quorate", "namespace": fixture.namespace})).await?;
    let directory = new_file(&servers, "serviceaccount");
    std::fs::create_dir(&directory)?;
    std::fs::write(directory.join("token"), format!("{token}\n"))?;
    std::fs::copy(authority(servers.plan(0)).cert, directory.join("ca.crt"))?;
    let address = servers.addresses()[0];
    let config = Config::from_section(&fixture.section())?.in_pod(&directory, &address.ip().to_string(), address.port());
    let a = fixture.member_with("a", "10.0.0.1", config).await?;
    a.acquire().await?;
    a.touch("running", "primary").await?;
    assert_eq!(a.dcs.server(), Some(address.to_string()));
    Ok(())
}

/// Captures log output for assertions.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl std::io::Write for Log {
    fn write(&mut self, text: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).extend_from_slice(text);
        Ok(text.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

pub(super) async fn server_warning_is_logged_once(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_endpoints(Arc::clone(&servers)).await?;
    let proxy = FaultProxy::start(&servers).await?;
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt().with_writer(move || writer.clone()).with_ansi(false).finish();
    // This captures only the current thread, which handles the responses. The watches run on other threads.
    let _guard = tracing::subscriber::set_default(subscriber);
    let a = fixture.member_behind("a", &proxy).await?;
    // Servers from version 1.33 send this warning for every Endpoints request.
    let warning = ("warning", "299 - \"v1 Endpoints is deprecated in v1.33+\"");
    for kind in [Request::Get, Request::Patch] {
        proxy.inject(kind, Fault::AddHeader(warning.0, warning.1), usize::MAX);
    }
    a.acquire().await?;
    for _ in 0..3 {
        a.dcs.load(a.deadline()).await?;
        a.renew().await?;
    }
    let text = String::from_utf8_lossy(&log.0.lock().unwrap_or_else(PoisonError::into_inner)).into_owned();
    assert_eq!(text.matches("is deprecated in v1.33+").count(), 1, "{text}");
    Ok(())
}

/// Errors appear in logs and in the agent's status responses, so they must not contain credentials.
pub(super) async fn errors_never_contain_secrets(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_config_maps(Arc::clone(&servers)).await?;
    let error_with = async |kubeconfig: String| -> Result<String, dcs_core::BoxError> {
        let path = new_file(&servers, "kubeconfig");
        std::fs::write(&path, kubeconfig)?;
        let member = fixture.without_pod("a", Config::from_section(&fixture.section())?.with_kubeconfig(path));
        let error = member.dcs.load(member.deadline()).await.err().ok_or("it cannot work")?;
        assert!(!format!("{error:?} {}", error.chain()).contains("s3cr3t"), "{error:?}");
        Ok(error.chain())
    };
    let plan = servers.plan(0);
    let kubeconfig = |user: Value| kubeconfig_for(plan, plan.address, &user).to_string();
    let broken = [
        "users:\n- name: a\n  user:\n    token: [s3cr3t\n".to_owned(),
        "users:\n- name: a\n  user:\n    token: \"s3cr3t\n".to_owned(),
        "users:\n- name: a\n  user:\n    s3cr3t\n".to_owned(),
        kubeconfig(json!({"token": {"s3cr3t": "s3cr3t"}})),
        kubeconfig(json!({"username": "a", "password": ["s3cr3t"]})),
    ];
    for text in broken {
        let chain = error_with(text.clone()).await?;
        assert!(chain.contains("line "), "{text}: {chain}");
    }
    let chain = error_with(kubeconfig(json!({"token": "s3cr3t\u{7}"}))).await?;
    assert!(chain.contains("it contains characters that are invalid in an HTTP header"), "{chain}");
    error_with(kubeconfig(json!({"client-key-data": "s3cr3t!", "client-certificate-data": "s3cr3t!"}))).await?;
    let program = |command: &str, script: &str| {
        kubeconfig(json!({"exec": {"apiVersion": "client.authentication.k8s.io/v1", "command": command, "interactiveMode": "Never",
            "args": ["-c", script, "s3cr3t"], "env": [{"name": "PASSWORD", "value": "s3cr3t"}]}}))
    };
    let chain = error_with(program("sh", "echo s3cr3t; echo s3cr3t >&2; exit 1")).await?;
    assert!(chain.contains("`sh` failed (exit status: 1)"), "{chain}");
    let chain = error_with(program("sh", "echo 'token: [s3cr3t'")).await?;
    assert!(chain.contains("the output of `sh` is invalid at line "), "{chain}");
    let chain = error_with(program("no-such-program", "")).await?;
    assert!(chain.contains("`no-such-program` cannot be run"), "{chain}");
    Ok(())
}

pub(super) async fn hung_credential_plugin_is_started_only_once(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_config_maps(Arc::clone(&servers)).await?;
    let (started, may_end) = (new_file(&servers, "started"), new_file(&servers, "may-end"));
    // The plugin gives up after 30 seconds, because the runtime would otherwise wait for it forever if the test fails.
    let script = format!(
        r#"echo started >> {}; for _ in $(seq 300); do [ -e {} ] && break; sleep 0.1; done
        echo '{{"apiVersion":"client.authentication.k8s.io/v1","kind":"ExecCredential","status":{{"token":"{ADMIN}"}}}}'"#,
        started.display(),
        may_end.display()
    );
    let user = json!({"exec": {"apiVersion": "client.authentication.k8s.io/v1", "command": "sh", "interactiveMode": "Never", "args": ["-c", script]}});
    let a = fixture.without_pod("a", crate::with_kubeconfig(&servers, &fixture.section(), servers.addresses()[0], &user)?);
    for _ in 0..3 {
        let error = a.dcs.load(Deadline::after(Duration::from_millis(500))).await.err().ok_or("there are no credentials")?;
        assert_eq!((error.kind, error.fate), (ErrorKind::Unavailable, Fate::NotApplied), "{}", error.chain());
    }
    std::fs::write(&may_end, "")?;
    store_servers::eventually("it has its credentials", crate::WAIT_TIMEOUT, || async {
        a.dcs.load(a.deadline()).await.map(drop).map_err(|error| error.chain())
    })
    .await;
    assert_eq!(std::fs::read_to_string(&started)?, "started\n");
    Ok(())
}
