//! Maps libpq's `sslmode` and related keywords to [`dcs_core::tls`].
//!
//! This module holds what is specific to libpq: the checks of each mode and the default files in `~/.postgresql`. Certificate verification
//! is shared with all other connections.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::tls::{ClientTls, Verify};
use rustls::ClientConfig;

/// libpq's `sslmode`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Never uses TLS.
    Disable,
    /// Uses TLS only if the server requires it.
    Allow,
    /// Uses TLS if the server supports it.
    #[default]
    Prefer,
    /// Always uses TLS, without verification unless a root certificate file exists.
    Require,
    /// Requires a certificate from a trusted CA.
    VerifyCa,
    /// Requires a certificate from a trusted CA that matches the host name.
    VerifyFull,
}

/// The TLS mode of one connection attempt.
#[derive(Clone, Debug)]
pub(crate) enum Attempt {
    /// Without TLS.
    Plain,
    /// With TLS.
    Tls {
        /// The TLS configuration.
        config: Arc<ClientConfig>,
        /// Whether to fail, instead of continuing in plain text, if the server does not offer TLS.
        required: bool,
    },
}

/// TLS could not be set up as configured.
#[derive(Debug, thiserror::Error)]
#[error("TLS settings for PostgreSQL: {0}")]
pub(crate) struct TlsError(String);

impl Mode {
    fn parse(text: Option<&str>) -> Result<Self, TlsError> {
        Ok(match text.unwrap_or("prefer") {
            "disable" => Self::Disable,
            "allow" => Self::Allow,
            "prefer" | "" => Self::Prefer,
            "require" => Self::Require,
            "verify-ca" => Self::VerifyCa,
            "verify-full" => Self::VerifyFull,
            other => return Err(TlsError(format!("invalid `sslmode` value `{other}`"))),
        })
    }
}

/// libpq's environment variables, and the keywords that they set.
const VARIABLES: [(&str, &str); 9] = [
    ("PGSSLMODE", "sslmode"),
    ("PGSSLROOTCERT", "sslrootcert"),
    ("PGSSLCERT", "sslcert"),
    ("PGSSLKEY", "sslkey"),
    ("PGSSLCRL", "sslcrl"),
    ("PGSSLCRLDIR", "sslcrldir"),
    ("PGSSLNEGOTIATION", "sslnegotiation"),
    ("PGCHANNELBINDING", "channel_binding"),
    ("PGGSSENCMODE", "gssencmode"),
];

/// Returns `options`, with absent ones taken from libpq's environment variables.
pub(crate) fn with_environment(options: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let set = VARIABLES.iter().filter_map(|(name, keyword)| Some(((*keyword).to_owned(), std::env::var(name).ok()?)));
    set.filter(|(_, value)| !value.is_empty()).chain(options.clone()).collect()
}

/// Whether `keyword` has this `value`.
pub(crate) fn has_value(options: &BTreeMap<String, String>, keyword: &str, value: &str) -> bool {
    options.get(keyword).is_some_and(|actual| actual == value)
}

/// Returns the connection attempts for libpq's `options`, in order. Blocks.
///
/// # Errors
///
/// A configured file cannot be read, or a required protection is unavailable.
pub(crate) fn attempts(options: &BTreeMap<String, String>) -> Result<Vec<Attempt>, TlsError> {
    if has_value(options, "gssencmode", "require") {
        return Err(TlsError("`gssencmode` is `require`, but the agent does not support GSSAPI: use `sslmode` instead".to_owned()));
    }
    let uses_system_cas = has_value(options, "sslrootcert", "system");
    let mode = Mode::parse(options.get("sslmode").map(String::as_str).or(uses_system_cas.then_some("verify-full")))?;
    // Anyone can get a certificate for some name from the system CAs.
    if uses_system_cas && mode != Mode::VerifyFull {
        return Err(TlsError("with `sslrootcert: system`, `sslmode` must be `verify-full`".to_owned()));
    }
    let tls = |required| client_config(mode, options).map(|config| Attempt::Tls { config: Arc::new(config), required });
    Ok(match mode {
        Mode::Disable => vec![Attempt::Plain],
        Mode::Allow => vec![Attempt::Plain, tls(true)?],
        Mode::Prefer => vec![tls(false)?, Attempt::Plain],
        Mode::Require | Mode::VerifyCa | Mode::VerifyFull => vec![tls(true)?],
    })
}

/// Returns the file configured under `key`, or else `~/.postgresql/<default>` if it exists. Also returns whether the file was configured.
fn file(options: &BTreeMap<String, String>, key: &str, default: &str) -> (Option<PathBuf>, bool) {
    if let Some(path) = options.get(key).filter(|path| !path.is_empty()) {
        return (Some(PathBuf::from(path)), true);
    }
    let path = std::env::var_os("HOME").map(|home| Path::new(&home).join(".postgresql").join(default));
    (path.filter(|path| path.is_file()), false)
}

/// Returns the revocation lists: `sslcrl`, and the files in `sslcrldir` that `openssl rehash` has named `HASH.r0` and so on.
fn revocation_lists(options: &BTreeMap<String, String>) -> Result<Vec<PathBuf>, TlsError> {
    let mut lists = Vec::from_iter(file(options, "sslcrl", "root.crl").0);
    let Some(directory) = options.get("sslcrldir").filter(|directory| !directory.is_empty()) else { return Ok(lists) };
    let unreadable = |error| TlsError(format!("cannot read `sslcrldir`, `{directory}`: {error}"));
    for entry in std::fs::read_dir(directory).map_err(unreadable)? {
        let path = entry.map_err(unreadable)?.path();
        if path.extension().and_then(|extension| extension.to_str()?.strip_prefix('r')?.parse::<u32>().ok()).is_some() {
            lists.push(path);
        }
    }
    Ok(lists)
}

fn client_config(mode: Mode, options: &BTreeMap<String, String>) -> Result<ClientConfig, TlsError> {
    let verifying = matches!(mode, Mode::VerifyCa | Mode::VerifyFull);
    let (root_file, _) = file(options, "sslrootcert", "root.crt");
    let mut tls = match root_file {
        _ if has_value(options, "sslrootcert", "system") => ClientTls { crls: revocation_lists(options)?, ..ClientTls::default() },
        // libpq does the same: a root certificate file turns `require` into `verify-ca`.
        Some(ca) if verifying || mode == Mode::Require => {
            let verify = if mode == Mode::VerifyFull { Verify::Full } else { Verify::Chain };
            ClientTls { ca: Some(ca), crls: revocation_lists(options)?, verify, ..ClientTls::default() }
        }
        // The shared helper would fall back to the system CAs. libpq requires an explicit setting.
        None if verifying => {
            return Err(TlsError("`sslmode` requires certificate verification, but `sslrootcert` is not set".to_owned()));
        }
        _ => ClientTls { verify: Verify::Nothing, ..ClientTls::default() },
    };

    let (certificate, configured) = file(options, "sslcert", "postgresql.crt");
    let (key, _) = file(options, "sslkey", "postgresql.key");
    match (certificate, key) {
        (Some(certificate), Some(key)) => {
            tls.cert = Some(certificate);
            tls.key = Some(key);
            tls.key_password = options.get("sslpassword").cloned();
        }
        (Some(path), None) if configured => {
            return Err(TlsError(format!("client certificate `{}` has no matching `sslkey`", path.display())));
        }
        _ => {}
    }
    let mut config = config_during_renewal(&tls).map_err(|error| TlsError(error.chain()))?;
    config.alpn_protocols = vec![b"postgresql".to_vec()];
    Ok(config)
}

/// How long the previous certificate is used while the certificate and key files do not match. After that the failure must be reported,
/// because the WAL receiver reads the same files.
const MISMATCH_LIMIT: Duration = Duration::from_secs(120);

/// The last configuration that could be built from `settings`.
struct LastUsable {
    settings: ClientTls,
    config: ClientConfig,
    /// The deadline for using `config`, set at the first mismatch.
    usable_until: Option<Deadline>,
}

static LAST_USABLE: Mutex<Vec<LastUsable>> = Mutex::new(Vec::new());

/// Builds the configuration from the files. If the certificate has been replaced but its key has not yet, uses the previous pair.
fn config_during_renewal(settings: &ClientTls) -> Result<ClientConfig, dcs_core::tls::TlsError> {
    let built = settings.config_like_libpq();
    if settings.cert.is_none() {
        return built;
    }
    let mut known = LAST_USABLE.lock().unwrap_or_else(PoisonError::into_inner);
    match built {
        Ok(config) => {
            known.retain(|last| last.settings != *settings);
            known.push(LastUsable { settings: settings.clone(), config: config.clone(), usable_until: None });
            Ok(config)
        }
        Err(mismatch @ dcs_core::tls::TlsError::Identity { .. }) => {
            let Some(last) = known.iter_mut().find(|last| last.settings == *settings) else { return Err(mismatch) };
            let usable_until = last.usable_until.get_or_insert_with(|| Deadline::after(MISMATCH_LIMIT));
            if usable_until.has_passed() { Err(mismatch) } else { Ok(last.config.clone()) }
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::{Attempt, attempts, revocation_lists};

    fn options(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn prefer_falls_back_to_plain_text_but_require_does_not() {
        let prefer = attempts(&options(&[])).expect("no files are needed");
        assert!(matches!(prefer.as_slice(), [Attempt::Tls { required: false, .. }, Attempt::Plain]));
        let require = attempts(&options(&[("sslmode", "require")])).expect("no files are needed");
        assert!(matches!(require.as_slice(), [Attempt::Tls { required: true, .. }]));
        let disable = attempts(&options(&[("sslmode", "disable")])).expect("no files are needed");
        assert!(matches!(disable.as_slice(), [Attempt::Plain]));
    }

    #[tokio::test(start_paused = true)]
    async fn previous_key_pair_is_used_briefly_during_renewal() {
        let files = store_servers::certificates::CertificateDir::open().expect("openssl is installed");
        let (old, new) = (files.self_signed("old", "DNS:a"), files.self_signed("new", "DNS:a"));
        let login = options(&[("sslcert", &old.cert.to_string_lossy()), ("sslkey", &old.key.to_string_lossy())]);
        assert!(attempts(&login).is_ok());
        std::fs::copy(&new.cert, &old.cert).expect("copied");
        assert!(attempts(&login).is_ok());
        tokio::time::advance(super::MISMATCH_LIMIT * 2).await;
        assert!(attempts(&login).is_err());
        std::fs::copy(&new.key, &old.key).expect("copied");
        assert!(attempts(&login).is_ok());
    }

    #[test]
    fn verification_without_root_certificate_is_refused() {
        let error =
            attempts(&options(&[("sslmode", "verify-full"), ("sslrootcert", "/nonexistent/root.crt")])).expect_err("there is no such file");
        assert!(error.to_string().contains("/nonexistent/root.crt"), "{error}");
        assert!(attempts(&options(&[("sslmode", "maybe")])).is_err());
    }

    #[test]
    fn root_certificate_is_used_by_require_but_not_prefer() {
        let with_root = |mode| attempts(&options(&[("sslmode", mode), ("sslrootcert", "/nonexistent/root.crt")]));
        let error = with_root("require").expect_err("there is no such file");
        assert!(error.to_string().contains("/nonexistent/root.crt"), "{error}");
        assert!(with_root("prefer").is_ok());
    }

    #[test]
    fn revocation_lists_combine_sslcrl_and_sslcrldir() {
        let directory = tempfile::tempdir().expect("a directory");
        for name in ["5a3f0ff8.r0", "5a3f0ff8.0", "README"] {
            std::fs::write(directory.path().join(name), "").expect("a file");
        }
        let both = options(&[("sslcrl", "/one.crl"), ("sslcrldir", &directory.path().to_string_lossy())]);
        assert_eq!(revocation_lists(&both).expect("a readable directory"), ["/one.crl".into(), directory.path().join("5a3f0ff8.r0")]);
    }

    #[test]
    fn required_protection_is_never_downgraded() {
        assert!(attempts(&options(&[("gssencmode", "require")])).is_err());
        let system = attempts(&options(&[("sslrootcert", "system")])).expect("`system` is not read as a file name");
        assert!(matches!(system.as_slice(), [Attempt::Tls { required: true, .. }]));
        assert!(attempts(&options(&[("sslrootcert", "system"), ("sslmode", "require")])).is_err());
    }

    #[test]
    fn certificate_without_key_is_refused() {
        let error = attempts(&options(&[("sslmode", "require"), ("sslcert", "/nonexistent/own.crt")])).expect_err("there is no key");
        assert!(error.to_string().contains("has no matching `sslkey`"), "{error}");
    }
}
