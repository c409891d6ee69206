//! The location of a pgBackRest repository, and the credentials for it.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use serde::{Deserialize, Serialize};

use crate::cli::directory::{self, absolute};

const EXAMPLE: &str = "hint: write a directory, or s3://BUCKET/PATH?region=REGION&credentials=FILE, optionally with endpoint=HOST:PORT \
                       and cacert=FILE";
const KEY_NAMES: [&str; 2] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];

/// It holds no secret.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub(in crate::cli) enum Repository {
    Directory(String),
    S3(Bucket),
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(in crate::cli) struct Bucket {
    name: String,
    /// It begins with a slash.
    path: String,
    region: String,
    /// Absent for Amazon's service.
    endpoint: Option<String>,
    has_own_ca: bool,
}

/// The backup from which a cluster was created.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(in crate::cli) struct Origin {
    pub(in crate::cli) repository: Repository,
    /// The name of the former cluster, and so of its stanza.
    pub(in crate::cli) cluster: String,
    /// In UTC.
    pub(in crate::cli) time: Option<String>,
    /// Whether the new cluster may archive into a stanza that exists.
    pub(in crate::cli) may_reuse_stanza: bool,
}

/// The files with which a client reaches a repository.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::cli) struct Access {
    /// Lines of `pgbackrest.conf`.
    pub(in crate::cli) keys: String,
    pub(in crate::cli) ca: Option<String>,
}

impl Repository {
    /// Reads a directory's path or an S3 URL, and the files that it names.
    pub(in crate::cli) fn read(text: &str) -> Result<(Self, Access)> {
        let Some((scheme, rest)) = text.split_once("://") else {
            let path = absolute(text)?;
            ensure!(!Path::new(&path).is_file(), "{path} is not a directory");
            return Ok((Self::Directory(path), Access::default()));
        };
        ensure!(scheme == "s3", "only directories and S3 are supported\n\n{EXAMPLE}");
        let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
        // The errors quote nothing, because the URL may hold a secret by mistake.
        ensure!(!location.contains('@'), "the keys belong in a file, not in the URL\n\n{EXAMPLE}");
        let (name, path) = location.split_once('/').unwrap_or((location, ""));
        let mut options: BTreeMap<String, String> = form_urlencoded::parse(query.as_bytes()).into_owned().collect();
        let ca = options.remove("cacert").map(|file| directory::read(&file)).transpose()?;
        let credentials = options.remove("credentials");
        let bucket = Bucket {
            name: name.to_owned(),
            path: format!("/{}", Vec::from_iter(path.split('/').filter(|part| !part.is_empty())).join("/")),
            region: options.remove("region").unwrap_or("us-east-1".to_owned()),
            endpoint: options.remove("endpoint").map(|endpoint| endpoint.trim_start_matches("https://").trim_end_matches('/').to_owned()),
            has_own_ca: ca.is_some(),
        };
        ensure!(options.is_empty(), "the URL has an unknown parameter\n\n{EXAMPLE}");
        let repository = Self::S3(bucket);
        repository.check()?;
        Ok((repository, Access { keys: read_keys(credentials.as_deref())?, ca }))
    }

    /// Its values become lines of a configuration file.
    pub(in crate::cli) fn check(&self) -> Result<()> {
        let bucket = match self {
            Self::Directory(path) => {
                ensure!(path.starts_with('/') && !path.contains(char::is_control), "the repository needs an absolute path");
                return Ok(());
            }
            Self::S3(bucket) => bucket,
        };
        let is_made_of =
            |text: &str, signs: &str| !text.is_empty() && text.chars().all(|it| it.is_ascii_alphanumeric() || signs.contains(it));
        for (part, is_valid) in [
            ("bucket", is_made_of(&bucket.name, "-._")),
            ("path", is_made_of(&bucket.path, "-._/")),
            ("region", is_made_of(&bucket.region, "-._")),
            ("endpoint", bucket.endpoint.as_ref().is_none_or(|endpoint| is_made_of(endpoint.trim_start_matches("http://"), "-._:[]"))),
        ] {
            ensure!(is_valid, "the URL's {part} is invalid\n\n{EXAMPLE}");
        }
        Ok(())
    }

    /// The lines of `pgbackrest.conf` that locate it.
    pub(in crate::cli) fn settings(&self) -> String {
        let Bucket { name, path, region, endpoint, .. } = match self {
            Self::Directory(path) => return format!("repo1-path={path}\n"),
            Self::S3(bucket) => bucket,
        };
        let server = match endpoint {
            Some(endpoint) => format!("repo1-s3-endpoint={endpoint}\nrepo1-s3-uri-style=path\n"),
            None => format!("repo1-s3-endpoint=s3.{region}.amazonaws.com\n"),
        };
        format!("repo1-type=s3\nrepo1-s3-bucket={name}\nrepo1-path={path}\nrepo1-s3-region={region}\n{server}")
    }

    pub(in crate::cli) fn directory(&self) -> Option<&str> {
        if let Self::Directory(path) = self { Some(path) } else { None }
    }

    pub(in crate::cli) fn has_own_ca(&self) -> bool {
        matches!(self, Self::S3(bucket) if bucket.has_own_ca)
    }

    /// A server can have several names, so the endpoint does not tell two repositories apart.
    pub(in crate::cli) fn may_be(&self, other: &Self) -> bool {
        let resolved = |path: &str| std::fs::canonicalize(path).unwrap_or_else(|_| PathBuf::from(path));
        match (self, other) {
            (Self::Directory(one), Self::Directory(other)) => resolved(one) == resolved(other),
            (Self::S3(one), Self::S3(other)) => one.name == other.name && one.path == other.path,
            _ => false,
        }
    }

    /// The clusters that have a stanza here, if this machine can list them.
    pub(in crate::cli) fn visible_clusters(&self) -> Option<Vec<String>> {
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

/// Takes the keys from `file`, or else from the environment.
fn read_keys(file: Option<&str>) -> Result<String> {
    let text = file.map(directory::read).transpose()?;
    let value = |name: &str| {
        let found = match &text {
            Some(text) => value_in(text, name)?,
            None => std::env::var(name).ok(),
        };
        let [id, secret] = KEY_NAMES.map(str::to_ascii_lowercase);
        let hint = format!("hint: add credentials=FILE to the URL, with the lines `{id} = ...` and `{secret} = ...` in that file");
        let found = found.filter(|value| !value.is_empty() && !value.contains(char::is_control));
        found.with_context(|| format!("{} has no {name}\n\n{hint}", file.unwrap_or("the environment")))
    };
    let [id, secret] = KEY_NAMES;
    Ok(format!("repo1-s3-key={}\nrepo1-s3-key-secret={}\n", value(id)?, value(secret)?))
}

/// The value of `name` in a credentials file of the AWS tools, or in a file of variables.
fn value_in(text: &str, name: &str) -> Result<Option<String>> {
    let pairs = text.trim_start_matches('\u{feff}').lines().filter_map(|line| line.split_once('='));
    let mut values = pairs.filter(|(key, _)| key.trim().trim_start_matches("export ").eq_ignore_ascii_case(name));
    match (values.next(), values.next()) {
        (Some(_), Some(_)) => bail!("the credentials file sets {name} twice\n\nhint: copy one profile into a file of its own"),
        (first, _) => Ok(first.map(|(_, value)| plain_value(value).to_owned())),
    }
}

/// The value without its quotes, or without a comment after it.
fn plain_value(text: &str) -> &str {
    let text = text.trim();
    for quote in ['"', '\''] {
        if let Some((inside, _)) = text.strip_prefix(quote).and_then(|rest| rest.split_once(quote)) {
            return inside;
        }
    }
    let comment = [" #", " ;", "\t#", "\t;"].iter().filter_map(|start| text.find(start)).min();
    text[..comment.unwrap_or(text.len())].trim_end()
}
