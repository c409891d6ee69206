//! Reads the settings of the AWS tools from a credentials file or the environment.

use anyhow::{Result, bail, ensure};

use crate::format::ini::{self, Line};

use crate::install::directory;

const KEY_ID: &str = "AWS_ACCESS_KEY_ID";
const SECRET: &str = "AWS_SECRET_ACCESS_KEY";
const TOKEN: &str = "AWS_SESSION_TOKEN";

/// The ID prefix of a temporary key, which works only with its session token.
const TEMPORARY_KEY_PREFIX: &str = "ASIA";

/// The pgBackRest option that holds the session token.
pub(in crate::install) const TOKEN_OPTION: &str = "repo1-s3-token";

pub(super) const KEYS_HINT: &str = "hint: the URL needs credentials=FILE, with the lines `aws_access_key_id = ...` and \
                                    `aws_secret_access_key = ...` in that file; credentials=role uses the hosts' instance role";

/// Reads an environment variable.
pub(super) type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

pub(super) struct AwsSettings<'a> {
    /// The path and the text of the credentials file.
    file: Option<(String, String)>,
    variables: Variables<'a>,
}

impl<'a> AwsSettings<'a> {
    pub(super) fn read(file: Option<String>, variables: Variables<'a>) -> Result<Self> {
        let file = file.map(|path| directory::read(&path).map(|text| (path, text))).transpose()?;
        Ok(Self { file, variables })
    }

    /// Returns the value of the first of `names` that the file sets. Falls back to the environment.
    pub(super) fn setting(&self, names: &[&str]) -> Result<Option<String>> {
        for name in names {
            // In a profile, the names have no `AWS_` prefix.
            if let Some(value) = self.in_file(name)?.or(self.in_file(name.trim_start_matches("AWS_"))?) {
                return Ok(Some(value));
            }
        }
        Ok(names.iter().find_map(|name| self.variable(name)))
    }

    /// Returns the keys as lines of pgBackRest's configuration, or `None` if there is no file and the environment has no keys. The ID,
    /// secret and token all come from the same source.
    pub(super) fn keys(&self) -> Result<Option<String>> {
        let source = self.file.as_ref().map_or("the environment", |(path, _)| path);
        let part = |name| if self.file.is_some() { self.in_file(name) } else { Ok(self.variable(name)) };
        let (id, secret) = match (part(KEY_ID)?, part(SECRET)?) {
            (Some(id), Some(secret)) => (id, secret),
            (None, None) if self.file.is_none() => return Ok(None),
            (None, _) => bail!("{source} has no {KEY_ID}\n\n{KEYS_HINT}"),
            (_, None) => bail!("{source} has no {SECRET}\n\n{KEYS_HINT}"),
        };
        let token = part(TOKEN)?;
        ensure!(token.is_some() || !id.starts_with(TEMPORARY_KEY_PREFIX), "{source} has a temporary key, but no {TOKEN}\n\n{KEYS_HINT}");
        let token = token.map(|token| format!("{TOKEN_OPTION}={token}\n")).unwrap_or_default();
        Ok(Some(format!("repo1-s3-key={id}\nrepo1-s3-key-secret={secret}\n{token}")))
    }

    fn variable(&self, name: &str) -> Option<String> {
        (self.variables)(name).filter(|value| is_usable(value))
    }

    /// Returns the value of `name` in the file, which is either an AWS credentials file or a file of environment variables.
    fn in_file(&self, name: &str) -> Result<Option<String>> {
        let Some((_, text)) = &self.file else { return Ok(None) };
        let mut values = ini::parse(text).filter_map(|(_, line)| match line {
            Line::Setting(key, value) if key.trim_start_matches("export ").eq_ignore_ascii_case(name) => Some(value),
            _ => None,
        });
        match (values.next(), values.next()) {
            (Some(_), Some(_)) => bail!("the credentials file sets {name} twice\n\nhint: copy one profile into a file of its own"),
            (first, _) => Ok(first.map(|value| plain_value(value).to_owned()).filter(|value| is_usable(value))),
        }
    }
}

fn is_usable(value: &str) -> bool {
    !value.is_empty() && !value.contains(char::is_control)
}

/// Strips the quotes or the trailing comment from a value.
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
