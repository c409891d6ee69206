//! The location of a pgBackRest repository, and the credentials for it.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use ha_engine::admin::in_utc_with_age;
use serde::{Deserialize, Serialize};

use super::aws::{AwsSettings, KEYS_HINT, Variables};
use super::is_default;
use crate::install::directory::{self, absolute};

const URL_HINT: &str = "hint: write a directory, or s3://BUCKET/PATH?region=REGION&credentials=FILE, optionally with endpoint=HOST:PORT \
                       and cacert=FILE";

/// The value of `credentials` that selects the hosts' instance role.
const ROLE: &str = "role";

/// The location of a repository. Contains no secrets.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub(in crate::install) enum Repository {
    Directory(String),
    S3(Bucket),
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(in crate::install) struct Bucket {
    pub(in crate::install) name: String,
    /// The path within the bucket, with a leading slash.
    pub(in crate::install) path: String,
    pub(in crate::install) region: String,
    /// The endpoint of an S3-compatible service. `None` for Amazon S3.
    pub(in crate::install) endpoint: Option<String>,
    has_own_ca: bool,
}

/// The backup from which a cluster was created.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(in crate::install) struct Origin {
    pub(in crate::install) repository: Repository,
    /// The name of the former cluster, which is also the name of its stanza.
    pub(in crate::install) cluster: String,
    /// The recovery target time, in UTC.
    pub(in crate::install) time: Option<String>,
    /// Whether the new cluster may archive into an existing stanza.
    pub(in crate::install) may_reuse_stanza: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(in crate::install) timeline: Option<u32>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(in crate::install) is_encrypted: bool,
}

impl super::Cluster {
    /// Returns a message with the recovery's target time, if the recovery has not been deployed yet.
    pub(in crate::install) fn recovery_remark(&self) -> Option<String> {
        let origin = self.origin.as_ref().filter(|_| self.pending.is_creation)?;
        let time = in_utc_with_age(origin.time.as_ref()?.parse().ok()?, jiff::Timestamp::now());
        Some(format!("The recovery keeps the commits up to {time}."))
    }
}

/// The credentials and CA certificate that a client needs for a repository.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::install) struct Access {
    /// The keys as lines of pgBackRest's configuration. Empty for an instance role, and `None` if the user has given no credentials.
    pub(in crate::install) keys: Option<String>,
    pub(in crate::install) ca: Option<String>,
}

impl Repository {
    /// Parses a directory path or an S3 URL, and reads the files that it names. The AWS environment variables supply missing settings.
    pub(in crate::install) fn read(text: &str) -> Result<(Self, Access)> {
        Self::read_with(text, &|name| std::env::var(name).ok())
    }

    fn read_with(text: &str, variables: Variables<'_>) -> Result<(Self, Access)> {
        let Some((scheme, rest)) = text.split_once("://") else {
            let path = absolute(text)?;
            ensure!(!Path::new(&path).is_file(), "{path} is not a directory");
            return Ok((Self::Directory(path), Access::default()));
        };
        ensure!(scheme == "s3", "only directories and S3 are supported\n\n{URL_HINT}");
        let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
        // The errors do not quote the URL, because it may contain a secret by mistake.
        ensure!(!location.contains('@'), "the keys belong in a file, not in the URL\n\n{URL_HINT}");
        let (name, path) = location.split_once('/').unwrap_or((location, ""));
        let mut options: BTreeMap<String, String> = form_urlencoded::parse(query.as_bytes()).into_owned().collect();
        let credentials = options.remove("credentials");
        let uses_role = credentials.as_deref() == Some(ROLE) && !Path::new(ROLE).is_file();
        let aws = AwsSettings::read(credentials.filter(|_| !uses_role), variables)?;
        let mut setting = |key, names: &[&str]| options.remove(key).map_or_else(|| aws.setting(names), |value| Ok(Some(value)));
        let ca = setting("cacert", &["AWS_CA_BUNDLE"])?.map(|file| directory::read(&file)).transpose()?;
        let region = setting("region", &["AWS_REGION", "AWS_DEFAULT_REGION"])?;
        let endpoint = setting("endpoint", &["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"])?;
        let bucket = Bucket {
            name: name.to_owned(),
            path: format!("/{}", Vec::from_iter(path.split('/').filter(|part| !part.is_empty())).join("/")),
            region: region.unwrap_or("us-east-1".to_owned()),
            endpoint: endpoint.map(|endpoint| endpoint.trim_start_matches("https://").trim_end_matches('/').to_owned()),
            has_own_ca: ca.is_some(),
        };
        ensure!(options.is_empty(), "the URL has an unknown parameter\n\n{URL_HINT}");
        let repository = Self::S3(bucket);
        repository.check()?;
        let keys = if uses_role { Some(String::new()) } else { aws.keys()? };
        Ok((repository, Access { keys, ca }))
    }

    /// Returns the keys to use if the user has given none: empty for Amazon S3, where the hosts may have a role. Fails for other endpoints.
    pub(in crate::install) fn default_keys(&self) -> Result<String> {
        let has_own_endpoint = matches!(self, Self::S3(bucket) if bucket.endpoint.is_some());
        ensure!(!has_own_endpoint, "the environment has no AWS_ACCESS_KEY_ID\n\n{KEYS_HINT}");
        Ok(String::new())
    }

    /// Validates the values, because they are written into a configuration file.
    pub(in crate::install) fn check(&self) -> Result<()> {
        let bucket = match self {
            Self::Directory(path) => {
                ensure!(path.starts_with('/') && !path.contains(char::is_control), "the repository needs an absolute path");
                return Ok(());
            }
            Self::S3(bucket) => bucket,
        };
        let is_made_of =
            |text: &str, symbols: &str| !text.is_empty() && text.chars().all(|it| it.is_ascii_alphanumeric() || symbols.contains(it));
        for (part, is_valid) in [
            ("bucket", is_made_of(&bucket.name, "-._")),
            ("path", is_made_of(&bucket.path, "-._/")),
            ("region", is_made_of(&bucket.region, "-._")),
            ("endpoint", bucket.endpoint.as_ref().is_none_or(|endpoint| is_made_of(endpoint.trim_start_matches("http://"), "-._:[]"))),
        ] {
            ensure!(is_valid, "the URL's {part} is invalid\n\n{URL_HINT}");
        }
        Ok(())
    }

    pub(in crate::install) fn directory(&self) -> Option<&str> {
        if let Self::Directory(path) = self { Some(path) } else { None }
    }

    pub(in crate::install) fn has_own_ca(&self) -> bool {
        matches!(self, Self::S3(bucket) if bucket.has_own_ca)
    }

    /// Whether both may be the same repository. Ignores the endpoint, because one server can have several names.
    pub(in crate::install) fn may_be_same_as(&self, other: &Self) -> bool {
        let resolved = |path: &str| std::fs::canonicalize(path).unwrap_or_else(|_| PathBuf::from(path));
        match (self, other) {
            (Self::Directory(one), Self::Directory(other)) => resolved(one) == resolved(other),
            (Self::S3(one), Self::S3(other)) => one.name == other.name && one.path == other.path,
            _ => false,
        }
    }

    /// Returns the clusters that have a stanza in the repository, if this machine can list them.
    pub(in crate::install) fn visible_clusters(&self) -> Option<Vec<String>> {
        let entries = std::fs::read_dir(Path::new(self.directory()?).join("backup")).ok()?;
        let mut names = Vec::from_iter(entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()));
        names.sort();
        Some(names)
    }
}

impl fmt::Display for Repository {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => f.write_str(path),
            Self::S3(bucket) => write!(f, "s3://{}{}", bucket.name, bucket.path),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads `url` with these environment `variables`, and formats the region, the endpoint and the keys.
    fn read(url: &str, variables: &str) -> Result<String> {
        let variable = |name: &str| variables.split(' ').find_map(|pair| Some(pair.strip_prefix(&format!("{name}="))?.to_owned()));
        let (Repository::S3(bucket), access) = Repository::read_with(url, &variable)? else { panic!("{url} must parse as a bucket") };
        Ok(format!("{} {:?} {:?}", bucket.region, bucket.endpoint, access.keys.map(|keys| keys.replace("repo1-s3-", ""))))
    }

    #[test]
    fn aws_variables_supply_settings_missing_from_url() {
        const KEYS: &str = "AWS_ACCESS_KEY_ID=ASIA1 AWS_SECRET_ACCESS_KEY=s";
        let temporary = format!("{KEYS} AWS_SESSION_TOKEN=t");
        for (url, variables, expected) in [
            ("s3://b/p", "", Ok("us-east-1 None None")),
            ("s3://b/p", "AWS_DEFAULT_REGION=a AWS_REGION=b", Ok("b None None")),
            ("s3://b/p?region=c", "AWS_REGION=b AWS_ENDPOINT_URL=https://127.0.0.1:9/", Ok(r#"c Some("127.0.0.1:9") None"#)),
            ("s3://b/p", &temporary, Ok(r#"us-east-1 None Some("key=ASIA1\nkey-secret=s\ntoken=t\n")"#)),
            ("s3://b/p?credentials=role", &temporary, Ok(r#"us-east-1 None Some("")"#)),
            ("s3://b/p", KEYS, Err("no AWS_SESSION_TOKEN")),
            ("s3://b/p", "AWS_ACCESS_KEY_ID=a", Err("no AWS_SECRET_ACCESS_KEY")),
        ] {
            match (read(url, variables), expected) {
                (Ok(found), Ok(expected)) => assert_eq!(found, expected),
                (Err(error), Err(message)) => assert!(error.to_string().contains(message), "{error}"),
                (found, _) => panic!("{url} {variables}: {found:?}"),
            }
        }
    }
}
