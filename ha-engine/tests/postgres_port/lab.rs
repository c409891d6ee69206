//! Real servers in temporary directories, which are cleaned up even if a test fails.

use std::fs::Permissions;
use std::future::Future;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{MemberName, Role, Tags, Timeline};
use dcs_core::{BootClock, Deadline};
use ha_engine::Cancel;
use ha_engine::decide::observation::{Monitor, ServerObservation, StandbyMonitor, Upstream};
use ha_engine::ports::postgres::*;
use ha_engine::ports::{CloneSource, FollowPlan, StartOutcome, StopHook, StopMode, StopRequest};
use ha_engine::postgres::LocalPostgres;
use ha_engine::settings::{
    Authentication, BootstrapMethod, BootstrapSettings, CommandLine, Credentials, EffectiveSettings, GlobalConfig, LeaseGuardMode,
    PostgresSettings, ServerAddress, SyncMode, WatchdogSettings,
};
use serde_json::{Map, json};
use tokio::task::JoinHandle;
use tokio_postgres::NoTls;

/// The timeout of any single wait in a test. It is generous, because the machine may have only two busy cores.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the directory of PostgreSQL's programs, or `None` if they are not installed.
fn bin_dir() -> Option<PathBuf> {
    if let Some(directory) = std::env::var_os("QUORATE_TEST_PG_BIN") {
        return Some(directory.into());
    }
    let versions = std::fs::read_dir("/usr/lib/postgresql").ok()?;
    versions
        .flatten()
        .filter_map(|version| Some((version.file_name().to_str()?.parse::<u32>().ok()?, version.path().join("bin"))))
        .filter(|(_, bin)| bin.join("initdb").is_file() && bin.join("pg_basebackup").is_file())
        .max()
        .map(|(_, bin)| bin)
}

/// Runs the body of a test. PostgreSQL refuses to run as root, so under root the test executes itself again as `postgres`.
pub(crate) fn run<F: Future<Output = ()>>(name: &str, body: impl FnOnce(Lab) -> F) {
    let Some(bin_dir) = bin_dir() else {
        not_run::this_test("PostgreSQL's programs are not installed (hint: `apt-get install postgresql`)");
        return;
    };
    if nix::unistd::geteuid().is_root() {
        // Other users cannot read a checkout or a cache below root's home, so run a world-readable copy of this program.
        let public_dir = tempfile::Builder::new()
            .prefix("quorate-port-")
            .permissions(Permissions::from_mode(0o755))
            .tempdir_in(store_servers::data_directory())
            .expect("a directory");
        let exe = public_dir.path().join("postgres_port");
        std::fs::copy(std::env::current_exe().expect("a path to this program"), &exe).expect("a copy of this program");
        let mut command = Command::new("runuser");
        let name = name.split_once("::").map_or(name, |(_, name)| name);
        command.args(["-u", "postgres", "--"]).arg(exe).args(["--exact", name, "--nocapture"]).current_dir("/");
        // Variables that an agent may have in its environment, and that its server must not see.
        command.env("PATRONI_SUPERUSER_PASSWORD", "x").env("KUBERNETES_SERVICE_HOST", "x").env("PG_MALLOC_ARENA_MAX", "2");
        // `postgres` cannot write to the list of tests that did not run, so its reports are copied from standard error.
        command.env_remove(not_run::REPORT).env("TMPDIR", "/tmp").env_remove("HOME");
        let log = public_dir.path().join("stderr");
        let status = command.stderr(std::fs::File::create(&log).expect("a file")).status().expect("runuser is installed");
        not_run::forward(&String::from_utf8_lossy(&std::fs::read(&log).expect("our file")));
        assert!(status.success(), "the test failed as user postgres");
        return;
    }
    let _ = tracing_subscriber::fmt().with_max_level(tracing::Level::DEBUG).with_test_writer().try_init();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
    let dir = tempfile::Builder::new().prefix("quorate-port-").tempdir_in(store_servers::data_directory()).expect("a directory");
    let lab = Lab { bin_dir, dir: Arc::new(dir) };
    runtime.block_on(async { tokio::time::timeout(WAIT_TIMEOUT * 3, body(lab)).await.expect("the test takes too long") });
}

/// The temporary directory and the PostgreSQL programs of one test.
pub(crate) struct Lab {
    bin_dir: PathBuf,
    dir: Arc<tempfile::TempDir>,
}

/// One server and the `LocalPostgres` that manages it.
pub(crate) struct Node {
    pub(crate) postgres: Arc<LocalPostgres>,
    pub(crate) settings: EffectiveSettings,
    pub(crate) port: u16,
    dir: Arc<tempfile::TempDir>,
}

/// Returns a TCP port that stays reserved while its server is being created or is down.
pub(crate) fn free_port() -> u16 {
    store_servers::network::lasting(Ipv4Addr::LOCALHOST.into(), 1).expect("a free port")[0].port()
}

impl Lab {
    /// Returns the test's temporary directory.
    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the directory of PostgreSQL's programs.
    pub(crate) fn bin_dir(&self) -> &Path {
        &self.bin_dir
    }

    /// Returns default settings for the node `name`, with its own port and directory.
    pub(crate) fn settings(&self, name: &str) -> EffectiveSettings {
        let port = free_port();
        let home = self.path().join(name);
        std::fs::create_dir_all(&home).expect("a directory");
        let listen = ServerAddress { hosts: vec!["127.0.0.1".to_owned()], port };
        let authentication = Authentication {
            superuser: Credentials::new("postgres", "super-secret"),
            replication: Credentials::new("replicator", "rep:pa\\ss"),
            rewind: Some(Credentials::new("rewinder", "rewind-pass")),
        };
        let mut postgresql = PostgresSettings {
            connect_address: Some(format!("127.0.0.1:{port}")),
            bin_dir: self.bin_dir.clone(),
            pg_hba: Some(
                ["host all all 127.0.0.1/32 scram-sha-256", "host replication replicator 127.0.0.1/32 scram-sha-256"]
                    .map(str::to_owned)
                    .to_vec(),
            ),
            use_pg_rewind: true,
            pg_ctl_timeout: WAIT_TIMEOUT,
            ..PostgresSettings::new("batman", home.join("data"), listen, authentication)
        };
        let parameters = [
            ("unix_socket_directories", home.to_str().expect("a readable path")),
            ("wal_level", "replica"),
            ("max_connections", "40"),
            ("wal_keep_size", "128MB"),
            ("shared_buffers", "16MB"),
            ("fsync", "off"),
        ];
        postgresql.parameters.extend(parameters.map(|(name, value)| (name.to_owned(), value.to_owned())));
        EffectiveSettings {
            watchdog: WatchdogSettings::off(),
            global: global(),
            name: MemberName::from(name),
            scope: "batman".to_owned(),
            tags: Tags::default(),
            api_url: "http://127.0.0.1:8008/patroni".to_owned(),
            bootstrap: Some(bootstrap()),
            postgresql,
        }
    }

    /// Creates a node with these settings, without starting it.
    pub(crate) fn node_with(&self, settings: EffectiveSettings) -> Node {
        let postgres = LocalPostgres::new(Arc::new(settings.clone()), Arc::new(BootClock));
        Node { postgres, port: settings.postgresql.listen.port, settings, dir: Arc::clone(&self.dir) }
    }

    /// Creates a node with default settings, without starting it.
    pub(crate) fn node(&self, name: &str) -> Node {
        self.node_with(self.settings(name))
    }

    /// Bootstraps a running primary.
    pub(crate) async fn primary(&self, name: &str) -> Node {
        let node = self.node(name);
        node.bootstrap().await;
        node
    }

    /// Clones `primary`, and waits until the new standby streams and has caught up.
    pub(crate) async fn standby(&self, name: &str, primary: &Node) -> Node {
        let node = self.node(name);
        node.clone_from(primary).await;
        node.follow(primary).await;
        node.eventually_catches_up_with(primary).await;
        node
    }
}

fn global() -> GlobalConfig {
    GlobalConfig {
        document: Map::new(),
        ttl: Duration::from_secs(30),
        loop_wait: Duration::from_secs(10),
        retry_timeout: Duration::from_secs(10),
        maximum_lag_on_failover: 1 << 20,
        max_timelines_history: 0,
        check_timeline: false,
        primary_start_timeout: Duration::from_secs(300),
        primary_stop_timeout: Duration::ZERO,
        synchronous_mode: SyncMode::Off,
        synchronous_mode_strict: false,
        synchronous_node_count: 1,
        maximum_lag_on_syncnode: -1,
        failsafe_mode: false,
        pause: false,
        member_slots_ttl: Duration::from_secs(1800),
        slots: Map::new(),
        ignore_slots: Vec::new(),
        standby_cluster: None,
        lease_guard: LeaseGuardMode::Automatic,
        keep_divergent_wal: None,
    }
}

/// Returns the bootstrap settings of these tests. `initdb` does not sync to disk.
pub(crate) fn bootstrap() -> BootstrapSettings {
    BootstrapSettings {
        method: BootstrapMethod::Initdb,
        initdb: json!([{"encoding": "UTF8"}, "data-checksums", "no-sync", {"auth": "scram-sha-256"}]),
        ..BootstrapSettings::default()
    }
}

/// Returns a command that runs `script` in a shell. Appended arguments become the script's positional parameters.
pub(crate) fn shell(script: &str) -> CommandLine {
    CommandLine { program: "/bin/sh".to_owned(), arguments: vec!["-c".to_owned(), script.to_owned(), "sh".to_owned()] }
}

/// Returns a stop request without a preceding checkpoint or a timeout.
pub(crate) fn stop_request(mode: StopMode) -> StopRequest {
    StopRequest { mode, checkpoint_first: false, hook: StopHook::Run, timeout: None, part_of_restart: false, flush_commits: false }
}

/// Returns a deadline that only a hanging test misses.
pub(crate) fn soon() -> Deadline {
    Deadline::after(WAIT_TIMEOUT)
}

/// Polls until `poll` returns `Ok`. On timeout, panics with the last error.
pub(crate) async fn eventually<T, F: Future<Output = Result<T, String>>>(what: &str, poll: impl FnMut() -> F) -> T {
    store_servers::eventually(what, WAIT_TIMEOUT, poll).await
}

impl Node {
    pub(crate) fn data_dir(&self) -> PathBuf {
        self.settings.postgresql.data_dir.clone()
    }

    /// Changes the settings and applies them.
    pub(crate) async fn reconfigure(&mut self, change: impl FnOnce(&mut EffectiveSettings)) {
        change(&mut self.settings);
        self.postgres.apply_settings(Arc::new(self.settings.clone()), false).await;
    }

    pub(crate) async fn bootstrap(&self) {
        let bootstrap = self.settings.bootstrap.clone().expect("a bootstrap section");
        self.postgres.bootstrap(&bootstrap, &Cancel::never()).await.expect("a new cluster");
        self.postgres.set_role(Role::Primary);
        self.postgres.post_bootstrap(&bootstrap, &Cancel::never()).await.expect("the users are created");
    }

    pub(crate) fn upstream(&self) -> Upstream {
        Upstream {
            name: self.settings.name.to_string(),
            host: "127.0.0.1".to_owned(),
            port: Some(self.port),
            dbname: Some("postgres".to_owned()),
            remote: false,
        }
    }

    pub(crate) fn follow_plan(&self, upstream: &Node) -> FollowPlan {
        FollowPlan { upstream: Some(upstream.upstream()), slot: None, role: Role::Replica, overrides: Vec::new() }
    }

    pub(crate) async fn clone_from(&self, source: &Node) {
        let source = CloneSource {
            node: Some(source.upstream()),
            methods: self.settings.postgresql.create_replica_methods.clone(),
            fast_checkpoint: true,
        };
        self.postgres.as_ref().clone_from(&source, &Cancel::never()).await.expect("the clone succeeds");
    }

    pub(crate) async fn follow(&self, upstream: &Node) {
        let outcome = self.postgres.follow(&self.follow_plan(upstream), false, None, &Cancel::never()).await;
        assert_eq!(outcome, StartOutcome::Running);
    }

    pub(crate) async fn observe(&self) -> ServerObservation {
        self.postgres.observe(true, soon()).await
    }

    pub(crate) async fn standby_monitor(&self) -> StandbyMonitor {
        match self.observe().await.monitor {
            Monitor::Standby(standby) => standby,
            other => panic!("not a standby: {other:?}"),
        }
    }

    /// Waits until this standby has the current WAL of `primary`, and would receive the rest if `primary` stopped now.
    pub(crate) async fn eventually_catches_up_with(&self, primary: &Node) {
        self.eventually_streams().await;
        let end = primary.query("SELECT pg_current_wal_flush_lsn()").await;
        let name = &self.settings.name;
        let sql = format!("SELECT state FROM pg_stat_replication WHERE application_name = '{name}' AND flush_lsn >= '{end}'");
        primary.eventually_has(&sql, "streaming").await;
    }

    /// Waits until the WAL receiver reports `streaming`, which happens before it requests any WAL. A test that then stops the primary needs
    /// [`Self::eventually_catches_up_with`].
    pub(crate) async fn eventually_streams(&self) {
        eventually("the standby streams", async || match self.observe().await.monitor {
            Monitor::Standby(StandbyMonitor { replication_state: Some(state), .. }) if state == "streaming" => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
    }

    /// Returns the timeline. Panics unless the server is a primary.
    pub(crate) async fn primary_timeline(&self) -> Timeline {
        match self.observe().await.monitor {
            Monitor::Primary(primary) => primary.timeline,
            other => panic!("not a primary: {other:?}"),
        }
    }

    /// Opens a superuser session. The returned task ends when the session is closed.
    pub(crate) async fn connect(&self) -> Result<(tokio_postgres::Client, JoinHandle<()>), tokio_postgres::Error> {
        let config = format!("host=127.0.0.1 port={} user=postgres password=super-secret dbname=postgres connect_timeout=5", self.port);
        let (client, connection) = tokio_postgres::connect(&config, NoTls).await?;
        Ok((client, tokio::spawn(async { drop(connection.await) })))
    }

    /// Runs statements as the superuser. Returns the first column of the first row.
    pub(crate) async fn sql(&self, sql: &str) -> Result<Option<String>, tokio_postgres::Error> {
        let (client, closed) = self.connect().await?;
        let result = client.simple_query(sql).await;
        drop(client);
        let _ = closed.await;
        Ok(result?.into_iter().find_map(|message| match message {
            tokio_postgres::SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        }))
    }

    /// Runs statements like `sql`, but panics on an error.
    pub(crate) async fn query(&self, sql: &str) -> String {
        match self.sql(sql).await {
            Ok(value) => value.unwrap_or_default(),
            Err(error) => panic!("{sql}: {error:?}"),
        }
    }

    pub(crate) async fn eventually_has(&self, sql: &str, expected: &str) {
        eventually(sql, async || match self.sql(sql).await {
            Ok(Some(value)) if value == expected => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
    }

    /// Returns the PID from `postmaster.pid`.
    pub(crate) fn pid(&self) -> Option<i32> {
        let text = std::fs::read_to_string(self.data_dir().join("postmaster.pid")).ok()?;
        text.lines().next()?.trim().parse().ok()
    }

    /// Sends SIGKILL to the postmaster only. Its children detect its death themselves.
    pub(crate) fn kill_postmaster(&self) {
        let pid = self.pid().expect("a running postmaster");
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL).expect("the signal is sent");
    }

    /// Returns the content of a file in the data directory, or an empty string if it cannot be read.
    pub(crate) fn file(&self, name: &str) -> String {
        std::fs::read_to_string(self.data_dir().join(name)).unwrap_or_default()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // The directory must outlive the server in it.
        let _keep = Arc::clone(&self.dir);
        let (marker, me) = (self.data_dir().display().to_string(), std::process::id().cast_signed());
        let running = || -> Vec<i32> {
            let entries = std::fs::read_dir("/proc").expect("/proc").flatten();
            let ours = entries.filter_map(|entry| {
                let pid = entry.file_name().to_string_lossy().parse().ok().filter(|pid| *pid != me)?;
                let line = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
                let cwd = std::fs::read_link(entry.path().join("cwd")).unwrap_or_default();
                (String::from_utf8_lossy(&line).contains(&marker) || cwd == self.data_dir()).then_some(pid)
            });
            ours.collect()
        };
        let signal = |signal| {
            for pid in running() {
                let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), signal);
            }
        };
        // Try SIGQUIT first: the server then releases its shared memory, which SIGKILL would leave behind.
        signal(nix::sys::signal::Signal::SIGCONT);
        if let Some(pid) = self.pid().filter(|pid| running().contains(pid)) {
            let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGQUIT);
        }
        for _ in 0..100 {
            if running().is_empty() {
                return;
            }
            pause(Duration::from_millis(20));
        }
        signal(nix::sys::signal::Signal::SIGKILL);
    }
}

#[expect(clippy::disallowed_methods, reason = "a destructor cannot wait in any other way")]
fn pause(span: Duration) {
    std::thread::sleep(span);
}
