//! Checks whether a node would detect that its volumes are missing. Changes nothing.

use std::path::{Path, PathBuf};

use ha_engine::settings::Membership;

use super::finding::Finding;
use super::finding::Severity::{Info, Warning};
use crate::config::{LocalConfig, quoted};
use crate::volumes::member_file;

const UNGUARDED: &str = "volume.unguarded";
const RISK: &str = "if the hosts boot without their volumes, it could start an empty database";

/// The membership that the member file records, and the finding about that file.
#[derive(Debug, Default)]
pub(super) struct Protection {
    pub(super) membership: Membership,
    pub(super) finding: Option<Finding>,
}

/// Checks the member file. A new node records its membership only once the cluster is live, so no record is expected before that.
pub(super) async fn check(local: &LocalConfig, has_live_cluster: bool) -> Protection {
    let settings = local.volumes().unwrap_or_default();
    let membership = member_file::membership(&settings).await;
    let finding = match (&settings.member_file, &membership) {
        (None, _) => of_earlier_version(local, settings.directories).await,
        (Some(file), Membership::Unrecorded) if has_live_cluster => Some(Warning.finding(
            UNGUARDED,
            format!("{} does not record that it is a member, so {RISK}", file.display()),
            "let the agent's user write to that file, or set `quorate.member_file` to another file outside the volumes; then reload",
        )),
        (Some(_), Membership::VolumeMissing(reason)) => Some(Warning.finding("volume.missing", reason, "mount the volume")),
        (Some(_), _) => None,
    };
    Protection { membership, finding }
}

async fn of_earlier_version(local: &LocalConfig, directories: Vec<PathBuf>) -> Option<Finding> {
    let configuration = local.path()?.to_owned();
    let inspect = move || {
        let is_generated = member_file::is_generated(&configuration);
        is_generated.then(|| without_member_file(&configuration, member_file::has_separate_volume(&configuration, &directories)))
    };
    tokio::task::spawn_blocking(inspect).await.ok()?
}

/// Returns the finding for a node that an earlier version of `quorate init` configured without a member file.
fn without_member_file(configuration: &Path, has_separate_volume: bool) -> Finding {
    let file = quoted(&configuration.with_file_name("node.member").to_string_lossy());
    let fix = format!(
        "run `install -o postgres -m 600 /dev/null {file}`, add `member_file: node.member` under `quorate` in {}, and reload",
        configuration.display()
    );
    let severity = if has_separate_volume { Warning } else { Info };
    severity.finding(UNGUARDED, format!("it has no `quorate.member_file`, so {RISK}"), fix)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Environment;

    #[tokio::test]
    async fn only_generated_nodes_without_member_record_are_reported() {
        let released = include_str!("../../../tests/fixtures/init/format-2/patroni.yml");
        let header = released.lines().next().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let finding = async |header: &str, data_dir: &str, setting: &str| {
            let file = directory.path().join("patroni.yml");
            let text = format!("{header}\npostgresql: {{data_dir: {data_dir}}}\nquorate: {{relative_paths: true, {setting}}}\n");
            std::fs::write(&file, text).unwrap();
            let local = LocalConfig::load(Some(&file), Environment::empty()).unwrap();
            member_file::ensure_recorded(&local.volumes().unwrap()).await;
            check(&local, true).await.finding.map(|finding| (finding.severity, finding.code))
        };
        let unguarded = |severity| Some((severity, UNGUARDED.to_owned()));
        assert_eq!(finding("# Written by hand.", "/proc/data", "").await, None);
        assert_eq!(finding(header, "/proc/data", "").await, unguarded(Warning));
        assert_eq!(finding(header, "data", "").await, unguarded(Info));
        assert_eq!(finding(header, "data", "member_file: /proc/read-only").await, unguarded(Warning));
        assert_eq!(finding(header, "data", "member_file: node.member").await, None);
    }
}
