//! Verifies that a node can use the backup repository, before its server depends on the repository.

use std::path::Path;

use anyhow::{Result, bail, ensure};
use nix::unistd::User;

use super::command::{Command, CommandOutput, is_installed};
use crate::config::WRAPPER;
use crate::install::bundle::Manifest;
use crate::install::bundle::pgbackrest::CONFIGURATION;
use crate::install::cluster::Kind;

pub(in crate::install) fn ensure_pgbackrest() -> Result<()> {
    ensure!(is_installed("pgbackrest"), "pgBackRest is not installed\n\nhint: install the package pgbackrest on every node");
    Ok(())
}

/// Runs pgBackRest as an agent would with the files in `staged`. Runs as `user` and not as root, because `user` can edit those files.
async fn try_pgbackrest(user: &User, staged: &Path, arguments: &[&str]) -> Result<CommandOutput> {
    let program = Command::as_user(user, &std::env::current_exe()?.to_string_lossy());
    program.args([WRAPPER, "try"]).args([staged.join(Kind::Node.configuration())]).args(arguments).finish().await
}

/// Fails if pgBackRest rejects the options in `staged`. pgBackRest only warns about a misspelled option, so that warning counts as an
/// error if the option occurs in one of the `custom_files`.
pub(super) async fn ensure_valid(user: &User, staged: &Path, custom_files: &[&String]) -> Result<()> {
    let finished = try_pgbackrest(user, staged, &["help", "backup"]).await?;
    let names_custom_option =
        |line: &str| line.split('\'').nth(1).is_some_and(|option| custom_files.iter().any(|text| text.contains(option)));
    let is_problem = |line: &&str| line.starts_with("ERROR") || (line.contains("invalid option") && names_custom_option(line));
    if let Some(problem) = finished.stderr.lines().chain(finished.stdout.lines()).find(is_problem) {
        bail!("pgBackRest rejects {CONFIGURATION}: {problem}\n\nhint: correct your own settings for that file");
    }
    Ok(())
}

/// Fails unless all nodes share the repository directory. One node creates a marker file in a new repository, which the others must find.
pub(in crate::install) async fn ensure_shared(manifest: &Manifest, user: &User) -> Result<()> {
    let Some(path) = manifest.repository.as_ref().and_then(|repository| repository.directory()) else { return Ok(()) };
    let (marker, stanza) = (format!("{path}/{}.shared", manifest.cluster), format!("{path}/backup/{}", manifest.cluster));
    let is_visible = async |path: &str| anyhow::Ok(Command::as_user(user, "test").args(["-e", path]).finish().await?.is_success);
    if manifest.creates_repository {
        if !is_visible(path).await? {
            let owner = [format!("--owner={}", user.uid), format!("--group={}", user.gid)];
            Command::new("install").args(owner).args(["-d", "-m", "750", path]).run().await?;
        }
        if let Err(error) = Command::as_user(user, "touch").args([&marker]).run().await {
            bail!("{} cannot write to {path}: {error:#}\n\nhint: give that user the directory", user.name);
        }
    }
    ensure!(
        is_visible(&marker).await? || (!manifest.is_new_repository && is_visible(&stanza).await?),
        "the repository {path} is not the one that the first node sees\n\nhint: mount it on every node: they must share it"
    );
    Ok(())
}

/// Fails unless pgBackRest can access the repository with the files in `staged`. A node with data also creates the stanza.
pub(in crate::install) async fn ensure_usable(manifest: &Manifest, user: &User, staged: &Path, has_data: bool) -> Result<()> {
    let Some(repository) = &manifest.repository else { return Ok(()) };
    let action = if has_data { &["--no-online", "stanza-create"][..] } else { &["repo-ls"] };
    let finished = try_pgbackrest(user, staged, action).await?;
    // Report only the first error line. The later lines quote the request, which includes the access key ID.
    let error = finished
        .stderr
        .lines()
        .chain(finished.stdout.lines())
        .find(|line| line.contains("ERROR") || line.starts_with("error"))
        .unwrap_or_default();
    ensure!(
        finished.is_success,
        "pgBackRest cannot use {repository}: {}\n\nhint: correct --backup-repo, its keys or its owner",
        error.trim()
    );
    Ok(())
}
