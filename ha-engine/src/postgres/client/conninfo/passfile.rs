//! The password file.

use std::fs::{DirBuilder, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use super::ConnInfo;

/// Returns one line per host. libpq looks up `localhost` when it connects through the default socket directory, so a `localhost` line is
/// added if one of the hosts is a socket directory.
pub(super) fn lines(conninfo: &ConnInfo) -> Option<String> {
    let password = field(Some(conninfo.get("password")?));
    let user = field(conninfo.get("user"));
    let listed = conninfo.get("host").filter(|host| !host.is_empty()).unwrap_or("*");
    let hosts: Vec<String> = listed.split(',').map(str::trim).filter(|host| !host.is_empty()).map(|host| field(Some(host))).collect();
    // Each host may have its own port.
    let ports: Vec<&str> = conninfo.get("port").unwrap_or_default().split(',').map(str::trim).collect();
    let port = |index: usize| {
        let port = if ports.len() == 1 { ports.first() } else { ports.get(index) };
        field(port.copied())
    };
    let mut lines: Vec<String> = (0..hosts.len()).map(|index| line(&hosts[index], &port(index), &user, &password)).collect();
    if let Some(index) = hosts.iter().position(|host| host.starts_with('/'))
        && !hosts.iter().any(|host| host == "localhost")
    {
        lines.push(line("localhost", &port(index), &user, &password));
    }
    Some(lines.concat())
}

fn line(host: &str, port: &str, user: &str, password: &str) -> String {
    format!("{host}:{port}:*:{user}:{password}\n")
}

fn field(text: Option<&str>) -> String {
    match text {
        None | Some("") => "*".to_owned(),
        Some(text) => text.replace('\\', "\\\\").replace(':', "\\:"),
    }
}

/// Writes a password file, creating its directory if needed. The file is truncated and made private before any secret is written.
///
/// # Errors
///
/// The file could not be written.
pub(crate) fn write_passfile(path: &Path, lines: &str) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    }
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    file.set_permissions(Permissions::from_mode(0o600))?;
    file.write_all(lines.as_bytes())
}

/// Returns the password from the first line that matches the `wanted` host, port, database and user.
pub(crate) fn password_of(file: &str, wanted: [&str; 4]) -> Option<String> {
    file.lines().filter(|line| !line.starts_with('#')).find_map(|line| {
        let mut fields = fields(line);
        let is_match = wanted.iter().all(|wanted| fields.next().is_some_and(|field| field == "*" || field == *wanted));
        is_match.then(|| fields.next()).flatten().filter(|password| !password.is_empty())
    })
}

/// Splits a line at colons. A backslash escapes a colon or another backslash.
fn fields(line: &str) -> impl Iterator<Item = String> {
    let mut fields = vec![String::new()];
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        let plain = match character {
            ':' => {
                fields.push(String::new());
                continue;
            }
            '\\' => characters.next(),
            other => Some(other),
        };
        if let Some(field) = fields.last_mut() {
            field.extend(plain);
        }
    }
    fields.into_iter()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_directory_is_created_with_private_mode() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("new/cluster/pgpass");
        write_passfile(&path, "*:*:*:a:b\n").unwrap();
        let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(path.parent().unwrap()), mode(&path)), (0o700, 0o600));
    }

    #[test]
    fn password_comes_from_first_matching_line() {
        let file = "# host:port:database:user:password\ndb:5432:app:anna:first\n*:*:*:anna:a\\:b\\\\c\n*:*:*:*:last\n";
        let password = |user| password_of(file, ["db", "5433", "app", user]);
        assert_eq!(password_of(file, ["db", "5432", "app", "anna"]).as_deref(), Some("first"));
        assert_eq!(password("anna").as_deref(), Some("a:b\\c"));
        assert_eq!(password("bert").as_deref(), Some("last"));
        assert_eq!(password_of("db:5432:app:anna", ["db", "5432", "app", "anna"]), None);
    }
}
