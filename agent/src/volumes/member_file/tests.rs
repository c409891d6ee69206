use super::*;

/// A node with `data` and `raft` in `volume/n1`.
struct Host {
    _directory: tempfile::TempDir,
    root: PathBuf,
    directories: Vec<PathBuf>,
    mounted: Vec<&'static str>,
}

impl Host {
    /// Creates a node that has recorded its membership with these mount points.
    fn member(mounted: &[&'static str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        let directories = vec![root.join("volume/n1/data"), root.join("volume/n1/raft")];
        let host = Self { _directory: directory, root, directories, mounted: mounted.to_vec() };
        host.run("mkdir -p volume/n1/data volume/n1/raft; touch volume/n1/data/PG_VERSION volume/n1/raft/raft.db node.member");
        assert_eq!(host.membership(), Membership::Unrecorded);
        host.record();
        host
    }

    fn file(&self) -> PathBuf {
        self.root.join("node.member")
    }

    fn mounts(&self) -> Mounts {
        let lines = self.mounted.iter().map(|path| format!("2 1 8:1 / {}/{path} rw\n", self.root.display()));
        Mounts::parse(&lines.chain(["1 0 8:0 / / rw\n".to_owned()]).collect::<String>())
    }

    fn run(&self, script: &str) {
        assert!(std::process::Command::new("sh").args(["-ec", script]).current_dir(&self.root).status().unwrap().success(), "{script}");
    }

    fn record(&self) {
        record(&self.file(), &self.directories, &self.mounts()).unwrap();
    }

    fn membership(&self) -> Membership {
        inspect(&self.file(), &self.directories, &self.mounts())
    }
}

#[test]
fn missing_volume_is_reported_with_remedy() {
    const DATA: &str = "volume/n1/data";
    const RAFT: &str = "volume/n1/raft";
    for (before, after, script, expected) in [
        (&["volume"][..], &[][..], "rm -r volume/n1", "volume, the volume of"),
        (&["volume"], &["volume"], "rm -r volume/n1", "data.member is gone"),
        (&["volume"], &[], "echo an old copy remains below the mount point > /dev/null", "is not mounted"),
        (&[DATA], &[], "rm volume/n1/data/*", "n1/data, the volume of"),
        (&[RAFT], &[], "rm volume/n1/raft/*", "n1/raft, the volume of"),
        (&[DATA, RAFT], &[DATA, RAFT], "rm volume/n1/*/*; mkdir volume/n1/data/lost+found", "raft are missing or empty"),
        (&[], &[], "rm -r volume; echo '{\"form' > node.member", "data.member is gone"),
        (&[], &[], "rm -r volume; echo '{\"format\": 2, \"directories\": []}' > node.member", "data.member is gone"),
    ] {
        let mut host = Host::member(before);
        host.mounted = after.to_vec();
        host.run(script);
        // Recording again, as after a reload, must not hide the missing volume.
        host.record();
        let Membership::VolumeMissing(reason) = host.membership() else { panic!("{script}") };
        assert!(reason.contains(expected) && reason.contains(&format!("empty {}", host.file().display())), "{script}: {reason}");
        for emptied in ["", "\u{feff}\r\n"] {
            fs::write(host.file(), emptied).unwrap();
            assert_eq!(host.membership(), Membership::Unrecorded, "{script}");
        }
    }
}

#[test]
fn routine_directory_changes_do_not_block_start() {
    for (event, after, script) in [
        ("a restart", &["volume"][..], "true"),
        ("a reinitialization or a failed clone", &["volume"], "rm -r volume/n1/data"),
        ("a Raft recovery", &["volume"], "mv volume/n1/raft volume/n1/raft.old"),
        ("a copy to a new volume", &["volume"], "rm volume/n1/*.member"),
        ("an additional volume", &["volume", "volume/n1/data"], "true"),
        ("a link to a new volume", &["other"], "mv volume other; ln -s other volume"),
        ("a torn record", &["volume"], "echo '{\"form' > node.member"),
    ] {
        let mut host = Host::member(&["volume"]);
        host.mounted = after.to_vec();
        host.run(script);
        assert_eq!(host.membership(), Membership::Recorded(host.file()), "{event}");
    }
}

/// A node with an external store has only the data directory, and a witness only the Raft directory.
#[test]
fn single_directory_may_be_emptied_but_not_lost() {
    let mut host = Host::member(&["volume"]);
    host.directories.truncate(1);
    host.run("rm -r volume/n1/data volume/n1/raft");
    assert_eq!(host.membership(), Membership::Recorded(host.file()));
    host.run("rm -r volume/n1");
    assert!(matches!(host.membership(), Membership::VolumeMissing(_)));
}

#[test]
fn record_of_format_1_is_read() {
    let host = Host::member(&[]);
    let path = host.directories[0].display();
    let record = format!(r#"{{"format":1,"directories":[{{"path":"{path}","mount_point":"/mnt/a b","has_marker":false}}]}}"#);
    fs::write(host.file(), record).unwrap();
    assert!(matches!(host.membership(), Membership::VolumeMissing(reason) if reason.starts_with("/mnt/a b, ")));
    let mounts = Mounts::parse(r"2 1 8:1 / /mnt/a\040b rw");
    assert_eq!(inspect(&host.file(), &host.directories, &mounts), Membership::Recorded(host.file()));
}

#[tokio::test(start_paused = true)]
async fn wait_ends_when_volume_returns() {
    let host = Host::member(&[]);
    let settings = VolumeSettings { directories: host.directories.clone(), member_file: Some(host.file()), reserve_file: None };
    host.run("mv volume away");
    let mut waiting = std::pin::pin!(await_volumes(&settings, || ()));
    assert!(tokio::time::timeout(Duration::from_secs(90), &mut waiting).await.is_err());
    host.run("[ ! -e volume ]; mv away volume");
    tokio::time::timeout(2 * RETRY_INTERVAL, waiting).await.unwrap();
}
