//! Writes pgBackRest's configuration file, and saves the old file if it may be the only copy of an edit or a key. All functions block.

use std::fs::{self, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::Path;

use anyhow::{Context as _, Result};

use crate::postgres::datadir::durable;
use crate::settings::repository::GENERATED_HEADER;

/// Writes the options in `body` to `file`. `home` is the agent's directory for pgBackRest.
pub(super) fn write(file: &Path, body: &str, home: &Path) -> Result<()> {
    let text = header(body) + body;
    let existing = match fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        read => String::from_utf8_lossy(&read.with_context(|| format!("cannot read {}", file.display()))?).into_owned(),
    };
    if existing == text {
        return Ok(());
    }
    let private = Permissions::from_mode(0o600);
    if is_worth_keeping(&existing, body) {
        create(home)?;
        let copy = home.join(format!("pgbackrest.conf.{:08x}", crc32fast::hash(existing.as_bytes())));
        durable::write(&copy, existing.as_bytes(), &private).with_context(|| format!("cannot write {}", copy.display()))?;
        tracing::warn!("{} is generated from `quorate.backup`; its former content is in {}", file.display(), copy.display());
    }
    if file.parent() == Some(home) {
        create(home)?;
    }
    // Keep the existing mode, because monitoring may read the file as another user.
    let mode = fs::metadata(file).map_or(private, |metadata| metadata.permissions());
    durable::write(file, text.as_bytes(), &mode).with_context(|| format!("cannot write {}", file.display()))
}

fn header(body: &str) -> String {
    format!("{GENERATED_HEADER} Put your own options into `quorate.backup`. Checksum: {:08x}\n", crc32fast::hash(body.as_bytes()))
}

/// Whether the `existing` file was written or edited by hand, or has an encryption key that the new `body` lacks.
fn is_worth_keeping(existing: &str, body: &str) -> bool {
    let Some((_, existing_body)) = existing.split_once('\n') else { return !existing.is_empty() };
    if !existing.starts_with(&header(existing_body)) {
        return true;
    }
    existing_body.lines().any(|line| line.contains("cipher-pass=") && !body.lines().any(|new| new == line))
}

/// Creates `home` but not its parent, which may be a volume that is not mounted yet.
fn create(home: &Path) -> Result<()> {
    match fs::DirBuilder::new().mode(0o700).create(home) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        created => created.with_context(|| format!("cannot create {}", home.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_file_is_saved_only_if_edited_or_key_differs() {
        let generated = |body: &str| header(body) + body;
        for (existing, copies) in [
            (String::new(), 0),
            (generated("repo1-cipher-pass=a\nprocess-max=4\n"), 0),
            (generated("repo1-cipher-pass=b\n"), 1),
            (generated("repo1-cipher-pass=a\n") + "compress-level=9\n", 1),
            ("[global]\nrepo1-path=/a\n".to_owned(), 1),
        ] {
            let root = tempfile::tempdir().unwrap();
            let (file, home) = (root.path().join("pgbackrest.conf"), root.path().join("home"));
            fs::write(&file, &existing).unwrap();
            write(&file, "repo1-cipher-pass=a\n", &home).unwrap();
            let kept =
                Vec::from_iter(fs::read_dir(&home).into_iter().flatten().map(|entry| fs::read_to_string(entry.unwrap().path()).unwrap()));
            assert_eq!(kept, vec![existing; copies]);
            assert_eq!(fs::read_to_string(&file).unwrap(), generated("repo1-cipher-pass=a\n"));
        }
    }
}
