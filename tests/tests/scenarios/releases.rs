//! The releases of Quorate: the data that each one has stored, and the agent of the last one.
//!
//! `tests/tests/fixtures/README.md` describes the fixtures, and how to add a release.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use tests::skip;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures");

/// The commits of all releases, oldest first.
pub(crate) const ALL: [&str; 5] = ["df3a144", "04f14ec", "cd500ab", "92eb7f6d", "88f66b62"];
/// The releases that have `quorate init`.
pub(crate) const WITH_INIT: &[&str] = ALL.split_at(2).1;
/// The releases that take backups.
pub(crate) const WITH_BACKUPS: &[&str] = ALL.split_at(3).1;

/// The file of a fixture that names the directory in which it was recorded.
const ORIGIN: &str = "origin";

/// A shell function that makes the absolute paths in an extracted fixture's directories point below the current directory.
pub(crate) const RELOCATE: &str = r#"relocate() { grep -rlZF "$(cat origin)" "$@" | xargs -0r sed -i "s|$(cat origin)|$PWD|g"; }"#;

/// The release that `make test-compat` has built.
pub(crate) struct Release {
    commit: String,
    pub(crate) agent: PathBuf,
}

impl Release {
    /// Returns `None`, and reports the test as not run, outside `make test-compat`.
    pub(crate) fn built() -> Option<Self> {
        let release = std::env::var("QUORATE_TEST_RELEASED")
            .ok()
            .and_then(|agent| Some(Self { commit: agent.rsplit_once("quorate-")?.1.to_owned(), agent: agent.into() }));
        if release.is_none() {
            skip::report("the agent of the last release, which `make test-compat` builds");
        }
        release
    }

    /// Installs `quorate` and `quoratectl` in `directory`.
    pub(crate) fn install(&self, directory: &Path) -> Result<()> {
        fs::copy(&self.agent, directory.join("quorate"))?;
        Ok(std::os::unix::fs::symlink("quorate", directory.join("quoratectl"))?)
    }

    /// Records the `paths` below `directory` as the fixture `name`.
    pub(crate) fn record(&self, name: &str, directory: &Path, paths: &[&str]) -> Result<()> {
        let Some(archive) = self.missing_fixture(&archive_name(name))? else { return Ok(()) };
        fs::write(directory.join(ORIGIN), directory.as_os_str().as_encoded_bytes())?;
        run(tar("--create", &archive, directory).args(["--owner=0", "--group=0", "--numeric-owner", ORIGIN]).args(paths))
    }

    /// Records `text` as the fixture `name`.
    pub(crate) fn record_text(&self, name: &str, text: &str) -> Result<()> {
        self.missing_fixture(name)?.map_or(Ok(()), |file| Ok(fs::write(file, text)?))
    }

    /// Returns the path of a fixture that this run must record. An existing fixture is never replaced.
    fn missing_fixture(&self, name: &str) -> Result<Option<PathBuf>> {
        let path = Path::new(FIXTURES).join(&self.commit).join(name);
        if std::env::var_os("QUORATE_TEST_RECORD").is_none() || path.exists() {
            return Ok(None);
        }
        fs::create_dir_all(path.parent().context("a fixture is in a directory")?)?;
        Ok(Some(path))
    }
}

/// Extracts the fixture `name` of the release `commit` into `directory`, whose owner gets the files.
pub(crate) fn extract(commit: &str, name: &str, directory: &Path) -> Result<()> {
    let archive = Path::new(FIXTURES).join(commit).join(archive_name(name));
    // The owner may be unable to open the archive, so it arrives on standard input.
    let owner = fs::metadata(directory)?;
    run(tar("--extract", Path::new("-"), directory).stdin(fs::File::open(archive)?).uid(owner.uid()).gid(owner.gid()))
}

fn archive_name(name: &str) -> String {
    format!("{name}.tar.gz")
}

fn tar(action: &str, archive: &Path, directory: &Path) -> Command {
    let mut command = Command::new("tar");
    command.args([action, "--gzip", "--file"]).arg(archive).arg("-C").arg(directory);
    command
}

fn run(command: &mut Command) -> Result<()> {
    ensure!(command.status()?.success(), "{command:?} failed");
    Ok(())
}
