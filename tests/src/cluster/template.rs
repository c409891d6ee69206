//! Starts the nodes of a cluster from copies of one cached data directory.
//!
//! Each node gets stubs for `initdb` and `pg_basebackup` that move its copy into place. The agents therefore follow their usual steps: any
//! node can become the first leader, it starts its own server, and the cluster is on timeline 1. Once a node's copy has been consumed, its
//! stubs run the real programs until the agent reloads its configuration.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::node::Node;
use crate::postgres::SUPERUSER;
use crate::{agents, settings};

/// The script that builds `template.tar`. `$0` is PostgreSQL's binary directory, `$1` is the superuser's password, and the remaining
/// arguments go to `initdb`.
///
/// A standby's limits must be at least those in its control file, so `postgres --single` lowers them below those of any scenario.
const BUILD: &str = r#"
echo "$1" > password
shift
"$0/initdb" --no-sync --pwfile=password "$@" template
"$0/postgres" --single -D template -c fsync=off -c wal_log_hints=on \
  -c max_connections=10 -c max_wal_senders=0 -c max_worker_processes=0 -c max_locks_per_transaction=10 postgres < /dev/null
tar --create --sparse --file template.tar template
rm -r password template
"#;

/// Settings that change how a node is provisioned. A cluster that sets any of them cannot use the template.
const PROVISIONING: [&str; 7] = [
    "/bootstrap",
    "/standby_cluster",
    "/postgresql/authentication",
    "/postgresql/basebackup",
    "/postgresql/bin_name",
    "/postgresql/create_replica_methods",
    "/postgresql/data_dir",
];

/// Whether a cluster with this patch to its local or dynamic configuration can start from the template.
pub(super) fn suits(patch: &Value) -> bool {
    PROVISIONING.iter().all(|setting| patch.pointer(setting).is_none())
}

/// Installs a copy of the template and the stubs on each node. Must be called before any agent starts.
pub(super) async fn install(nodes: &[Node]) -> Result<()> {
    let archive = cached_archive(nodes.first().context("a cluster has nodes")?).await?;
    for node in nodes {
        // Uses standard input, because the node's user may be unable to access the build directory.
        let tar = node.program(Path::new("tar")).arguments(["--extract", "--touch", "--file", "-"]);
        let status = tar.command().stdin(File::open(&archive)?).status().await?;
        ensure!(status.success(), "cannot unpack {}; remove it, and the next test builds it again", archive.display());
        let stubs = json!({"initdb": write_stub(node, "initdb")?, "pg_basebackup": write_stub(node, "pg_basebackup")?});
        node.change_file(|file| settings::merge(file, &json!({"postgresql": {"bin_name": stubs}})))?;
    }
    Ok(())
}

/// Removes the stubs from the configuration files once all nodes have data. They would override a later change of `bin_dir`.
pub(super) fn uninstall(nodes: &[Node]) -> Result<()> {
    nodes.iter().try_for_each(|node| node.change_file(|file| settings::merge(file, &json!({"postgresql": {"bin_name": null}}))))
}

fn write_stub(node: &Node, program: &str) -> Result<PathBuf> {
    let copy = quoted(&node.directory.join("template"));
    let data_dir = quoted(&node.data_dir);
    let real = quoted(&bin_dir(node)?.join(program));
    let script = format!(
        "#!/bin/sh\n\
         [ -d {copy} ] && [ \"$1\" != --version ] || exec {real} \"$@\"\n\
         exec mv --no-target-directory {copy} {data_dir}\n"
    );
    let path = node.directory.join(format!("template-{program}"));
    fs::write(&path, script)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    Ok(path)
}

/// Returns the archive for this node's PostgreSQL and `initdb` options. The first test that needs it builds and caches it next to the
/// agent's binary.
async fn cached_archive(node: &Node) -> Result<PathBuf> {
    let programs = bin_dir(node)?;
    let options = initdb_options(&node.settings());
    let mut key = DefaultHasher::new();
    (BUILD, SUPERUSER, &options, &programs).hash(&mut key);
    // The modification time invalidates the cache after a package update.
    programs.join("postgres").metadata()?.modified()?.hash(&mut key);
    let cache = agents::workspace_binary("warden")?.with_file_name("templates");
    let archive = cache.join(format!("{:016x}.tar", key.finish()));
    if archive.exists() {
        return Ok(archive);
    }

    let build = node.program(Path::new("/bin/sh")).arguments(["-ec", BUILD]).arguments([programs]).arguments([SUPERUSER.1]);
    build.arguments(options).run().await?.success().context("cannot build the template")?;
    fs::create_dir_all(&cache)?;
    let staged = tempfile::NamedTempFile::new_in(&cache)?;
    let built = node.directory.join("template.tar");
    fs::copy(&built, &staged)?;
    fs::remove_file(built)?;
    // Several tests can get here at once. The first archive wins, so that all nodes of a cluster get the same system identifier.
    match staged.persist_noclobber(&archive) {
        Err(failed) if failed.error.kind() != ErrorKind::AlreadyExists => Err(failed.into()),
        _ => Ok(archive),
    }
}

fn initdb_options(file: &Value) -> Vec<String> {
    let mut options = vec![format!("--username={}", SUPERUSER.0)];
    for option in file["bootstrap"]["initdb"].as_array().into_iter().flatten() {
        options.extend(option.as_str().map(|flag| format!("--{flag}")));
        for (name, value) in option.as_object().into_iter().flatten() {
            options.push(format!("--{name}={}", value.as_str().unwrap_or_default()));
        }
    }
    options
}

fn bin_dir(node: &Node) -> Result<PathBuf> {
    node.settings()["postgresql"]["bin_dir"].as_str().map(PathBuf::from).context("the node has no `bin_dir`")
}

/// Quotes a path as a single shell word.
fn quoted(path: &Path) -> String {
    format!("'{}'", path.display().to_string().replace('\'', r"'\''"))
}
