//! `quorate.backup` and `quorate.recovery.source`: a pgBackRest repository, its credentials and the user's own options.

use std::path::PathBuf;

use ha_engine::settings::{Repository, values};
use serde_json::Value;

use crate::config::error::KeyError;
use crate::config::section::Section;

const GLOBAL: &str = "global";
const CIPHER: &str = "aes-256-cbc";
const DEFAULT_REGION: &str = "us-east-1";

/// The S3-only settings that each map to one pgBackRest option.
const S3_OPTIONS: [(&str, &str); 4] = [
    ("ca_file", "repo1-storage-ca-file"),
    ("access_key_id", "repo1-s3-key"),
    ("secret_access_key", "repo1-s3-key-secret"),
    ("session_token", "repo1-s3-token"),
];

/// The kinds of S3 credentials in the agent's environment, which pgBackRest inherits.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Variables {
    has_key: bool,
    has_web_identity: bool,
}

impl Variables {
    pub(crate) fn of_this_process() -> Self {
        let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
        Self { has_key: is_set("PGBACKREST_REPO1_S3_KEY"), has_web_identity: is_set("AWS_WEB_IDENTITY_TOKEN_FILE") }
    }
}

/// Reads the repository in `section`, whose dotted path is `name`. The stanza defaults to `scope`.
pub(super) fn read(section: &Section<'_>, name: &str, scope: Option<&str>, variables: Variables) -> Result<Repository, KeyError> {
    let stanza = section.text("stanza")?.or(scope.map(str::to_owned)).ok_or_else(|| section.missing("stanza"))?;
    if stanza.contains(|letter: char| letter.is_control() || "/[]:=#".contains(letter)) {
        let problem = format!("`{name}.stanza`: {stanza:?} cannot name a stanza of pgBackRest");
        return Err(section.error("stanza", problem, Some("choose a name of letters, digits and hyphens".to_owned())));
    }
    let mut reader = Reader { section, name, repository: Repository::new(stanza) };
    reader.repository.config_file = reader.absolute("config_file")?;
    reader.repository.include_path = reader.absolute("include_path")?;
    reader.repository.may_recreate = section.switch("recreate");

    let location = section.required_text("repository")?;
    let bucket = location.strip_prefix("s3://");
    match bucket {
        Some(bucket) => reader.locate_bucket(bucket)?,
        None => reader.locate_directory(&location)?,
    }
    if let Some(key) = section.text("encryption_key")? {
        reader.set("encryption_key", "repo1-cipher-type", CIPHER)?;
        reader.set("encryption_key", "repo1-cipher-pass", &key)?;
    }
    reader.add_user_options()?;

    let has_credentials = variables.has_key || ["repo1-s3-key", "repo1-s3-key-type"].iter().any(|key| reader.repository.mentions(key));
    if bucket.is_some() && !has_credentials {
        reader.set("repository", "repo1-s3-key-type", if variables.has_web_identity { "web-id" } else { "auto" })?;
    }
    Ok(reader.repository)
}

struct Reader<'a> {
    section: &'a Section<'a>,
    name: &'a str,
    repository: Repository,
}

impl Reader<'_> {
    fn error(&self, key: &str, problem: &str, hint: &str) -> KeyError {
        self.section.error(key, format!("`{}.{key}`: {problem}", self.name), Some(hint.to_owned()))
    }

    /// Sets the global pgBackRest `option`. An error names the setting `key`.
    fn set(&mut self, key: &str, option: &str, value: &str) -> Result<(), KeyError> {
        self.set_in(key, GLOBAL, option, &[value.to_owned()])
    }

    fn set_in(&mut self, key: &str, section: &str, option: &str, values: &[String]) -> Result<(), KeyError> {
        let outcome = self.repository.set(section, option, values);
        outcome.map_err(|problem| self.error(key, &problem, "it becomes a line of pgBackRest's configuration file"))
    }

    fn absolute(&self, key: &str) -> Result<Option<PathBuf>, KeyError> {
        match self.section.path(key)? {
            Some(path) if path.is_relative() => {
                Err(self.error(key, "it is not an absolute path", "write the whole path, or set `quorate.relative_paths`"))
            }
            path => Ok(path),
        }
    }

    fn locate_directory(&mut self, location: &str) -> Result<(), KeyError> {
        if !location.starts_with('/') {
            return Err(self.error("repository", "it is neither an absolute path nor an S3 URL", "write /DIRECTORY or s3://BUCKET/PATH"));
        }
        let mut s3_keys = S3_OPTIONS.iter().map(|(key, _)| *key).chain(["region", "endpoint"]);
        if let Some(key) = s3_keys.find(|key| self.section.get(key).is_some()) {
            return Err(self.error(key, "it applies to S3, but the repository is a directory", "remove the setting"));
        }
        self.set("repository", "repo1-path", &normalized(location))
    }

    fn locate_bucket(&mut self, location: &str) -> Result<(), KeyError> {
        let (bucket, path) = location.split_once('/').unwrap_or((location, ""));
        if bucket.is_empty() || location.contains(['@', '?']) {
            let hint = "write s3://BUCKET/PATH; the region, the endpoint and the keys are settings of their own";
            return Err(self.error("repository", "it is not a plain S3 URL", hint));
        }
        let region = self.section.text("region")?.unwrap_or(DEFAULT_REGION.to_owned());
        let endpoint = self.section.text("endpoint")?;
        // Amazon's certificates do not cover host names that contain a bucket name with dots.
        if endpoint.is_some() || bucket.contains('.') {
            self.set("repository", "repo1-s3-uri-style", "path")?;
        }
        let domain = if region.starts_with("cn-") { "amazonaws.com.cn" } else { "amazonaws.com" };
        let endpoint = endpoint.unwrap_or_else(|| format!("s3.{region}.{domain}"));
        self.set("endpoint", "repo1-s3-endpoint", endpoint.trim_start_matches("https://").trim_end_matches('/'))?;
        self.set("region", "repo1-s3-region", &region)?;
        self.set("repository", "repo1-type", "s3")?;
        self.set("repository", "repo1-s3-bucket", bucket)?;
        self.set("repository", "repo1-path", &normalized(path))?;
        for (key, option) in S3_OPTIONS {
            if let Some(value) = self.section.text(key)? {
                self.set(key, option, &value)?;
            }
        }
        match ["access_key_id", "secret_access_key"].map(|key| self.section.get(key).is_some()) {
            [true, false] => Err(self.section.missing("secret_access_key")),
            [false, true] => Err(self.section.missing("access_key_id")),
            _ => Ok(()),
        }
    }

    /// Adds the user's `options`. A mapping under that key is a pgBackRest section, and any other value is an option of `[global]`.
    /// Sections take precedence.
    fn add_user_options(&mut self) -> Result<(), KeyError> {
        let Some(options) = self.section.section("options")? else { return Ok(()) };
        let global = options.map().iter().filter(|(_, value)| !value.is_object()).map(|option| (GLOBAL, option));
        let sections = options.map().iter().filter_map(|(section, value)| Some((section.as_str(), value.as_object()?)));
        let in_sections = sections.flat_map(|(section, options)| options.iter().map(move |option| (section, option)));
        for (section, (option, value)) in global.chain(in_sections) {
            let problem = format!("`{option}` has no plain value");
            let values =
                option_values(option, value).ok_or_else(|| self.error("options", &problem, "write a value, or a list of values"))?;
            self.ensure_same_encryption(option, &values)?;
            self.set_in("options", section, option, &values)?;
        }
        Ok(())
    }

    /// Rejects an option that overrides `encryption_key`. Otherwise the user would keep that key for recovery, while the backups use
    /// another key or none.
    fn ensure_same_encryption(&self, option: &str, values: &[String]) -> Result<(), KeyError> {
        let Some(key) = self.section.text("encryption_key")? else { return Ok(()) };
        let expected = match option {
            "repo1-cipher-pass" | "repo-cipher-pass" => key.as_str(),
            "repo1-cipher-type" | "repo-cipher-type" => CIPHER,
            _ => return Ok(()),
        };
        if values == [expected] {
            return Ok(());
        }
        let hint = "remove that option, and keep its value for as long as you need the backups that it has encrypted";
        Err(self.error("encryption_key", &format!("your own option `{option}` would override it"), hint))
    }
}

/// Removes empty components and a trailing slash from `path`, because pgBackRest rejects them.
fn normalized(path: &str) -> String {
    format!("/{}", Vec::from_iter(path.split('/').filter(|part| !part.is_empty())).join("/"))
}

/// Converts `value` to pgBackRest's syntax. YAML reads `off` and `no` as booleans.
fn option_values(option: &str, value: &Value) -> Option<Vec<String>> {
    let text = |value: &Value| match value {
        Value::Bool(false) if option.starts_with("log-level") => Some("off".to_owned()),
        Value::Bool(is_on) => Some(if *is_on { "y" } else { "n" }.to_owned()),
        Value::String(_) | Value::Number(_) => Some(values::text(value)),
        _ => None,
    };
    match value {
        Value::Null => Some(Vec::new()),
        Value::Array(items) => items.iter().map(text).collect(),
        value => Some(vec![text(value)?]),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use serde_json::json;

    use super::*;
    use crate::config::LocalConfig;

    /// Returns the lines of the generated pgBackRest configuration file.
    fn generated(settings: Value, variables: Variables) -> Result<Vec<String>, String> {
        let local = LocalConfig::empty().with_setting(&["backup"], settings);
        let section = local.root().section("backup").unwrap().unwrap();
        let repository = read(&section, "quorate.backup", Some("main"), variables).map_err(|error| error.to_string())?;
        Ok(repository.default_configuration(Path::new("/pg/data"), 5432).lines().map(str::to_owned).collect())
    }

    #[test]
    fn settings_map_to_pgbackrest_options() {
        let keys = json!({"repository": "s3://b", "access_key_id": "id", "secret_access_key": "key", "session_token": "token"});
        for (settings, present, absent) in [
            (json!({"repository": "/srv//backup/"}), &["repo1-path=/srv/backup"][..], "repo1-s3"),
            (json!({"repository": "s3://b/p/"}), &["repo1-path=/p", "repo1-s3-endpoint=s3.us-east-1.amazonaws.com"], "repo1-s3-uri-style"),
            (json!({"repository": "s3://b"}), &["repo1-path=/", "repo1-s3-key-type=auto"], "repo1-s3-key="),
            (json!({"repository": "s3://a.b/p", "region": "cn-north-1"}), &["repo1-s3-uri-style=path"], "repo1-cipher"),
            (
                json!({"repository": "s3://b", "region": "cn-north-1"}),
                &["repo1-s3-endpoint=s3.cn-north-1.amazonaws.com.cn"],
                "repo1-cipher",
            ),
            (json!({"repository": "s3://b", "endpoint": "https://127.0.0.1:9/"}), &["repo1-s3-endpoint=127.0.0.1:9"], "repo1-cipher"),
            (keys, &["repo1-s3-key=id", "repo1-s3-key-secret=key", "repo1-s3-token=token"], "repo1-s3-key-type"),
            (json!({"repository": "s3://b", "options": {"global": {"repo1-s3-key": null}}}), &[], "repo1-s3-key"),
            (json!({"repository": "/b", "encryption_key": "k"}), &["repo1-cipher-type=aes-256-cbc", "repo1-cipher-pass=k"], "repo1-s3"),
            (
                json!({"repository": "/b", "options": {"log-level-file": false, "delta": true, "global:backup": {"exclude": ["a", "b"]}}}),
                &["log-level-file=off", "delta=y", "[global:backup]", "exclude=a", "exclude=b"],
                "repo1-s3",
            ),
        ] {
            let lines = generated(settings, Variables::default()).unwrap();
            assert!(present.iter().all(|line| lines.iter().any(|found| found == line)), "{present:?}: {lines:?}");
            assert!(!lines.iter().any(|line| line.starts_with(absent)), "{absent}: {lines:?}");
        }
    }

    /// Unless `recreate` is set, only the first backup creates the stanza.
    #[test]
    fn stanza_recreation_is_off_by_default() {
        for (settings, may_recreate) in [(json!({"repository": "/b"}), false), (json!({"repository": "/b", "recreate": true}), true)] {
            let local = LocalConfig::empty().with_setting(&["scope"], "main").with_setting(&["quorate", "backup"], settings);
            assert_eq!(local.operations().unwrap().repository.unwrap().may_recreate, may_recreate);
        }
    }

    #[test]
    fn environment_selects_s3_key_type() {
        let key_type = |variables| {
            generated(json!({"repository": "s3://b"}), variables).unwrap().into_iter().find(|line| line.starts_with("repo1-s3-key-type"))
        };
        assert_eq!(key_type(Variables { has_key: false, has_web_identity: true }).as_deref(), Some("repo1-s3-key-type=web-id"));
        assert_eq!(key_type(Variables { has_key: true, has_web_identity: true }), None);
    }

    #[test]
    fn invalid_settings_are_rejected_without_showing_secrets() {
        for (settings, expected) in [
            (json!({"stanza": "main"}), "backup.repository` is not defined"),
            (json!({"repository": "backup"}), "neither an absolute path"),
            (json!({"repository": "s3://id:hidden@b/p"}), "not a plain S3 URL"),
            (json!({"repository": "/b", "region": "eu-west-1"}), "applies to S3"),
            (json!({"repository": "s3://b", "secret_access_key": "hidden"}), "access_key_id` is not defined"),
            (json!({"repository": "/b", "encryption_key": "hidden\nrepo1-host=x"}), "line break"),
            (json!({"repository": "/b", "encryption_key": "k", "options": {"main": {"repo1-cipher-pass": "hidden"}}}), "would override it"),
            (json!({"repository": "/b", "stanza": "a/b"}), "cannot name a stanza"),
            (json!({"repository": "/b", "config_file": "pgbackrest.conf"}), "not an absolute path"),
            (json!({"repository": "/b", "options": {"global": {"delta": {"a": 1}}}}), "no plain value"),
        ] {
            let error = generated(settings, Variables::default()).unwrap_err();
            assert!(error.contains(expected) && !error.contains("hidden"), "{error}");
        }
    }
}
