//! A query, a read or a program that times out does not count as a fault of the server or its data.

use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::{Role, ServerState};
use dcs_core::{BootClock, Deadline};
use ha_engine::decide::observation::{DataDir, Monitor};
use ha_engine::ports::RecoveryDiff;
use ha_engine::ports::postgres::*;
use ha_engine::postgres::LocalPostgres;
use ha_engine::settings::{EffectiveSettings, SyncMode};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::lab::{Lab, Node, soon};

fn restarted_agent(settings: &EffectiveSettings) -> Arc<LocalPostgres> {
    LocalPostgres::new(Arc::new(settings.clone()), Arc::new(BootClock))
}

fn short_deadline() -> Deadline {
    Deadline::after(Duration::from_millis(200))
}

fn signal_postmaster(node: &Node, signal: Signal) {
    kill(Pid::from_raw(node.pid().expect("a postmaster")), signal).expect("the signal is sent");
}

/// Returns the node's settings with `script` in place of the PostgreSQL program `program`.
pub(crate) fn with_fake_program(lab: &Lab, node: &Node, program: &str, script: &str) -> EffectiveSettings {
    let path = lab.path().join(program);
    std::fs::write(&path, format!("#!/bin/sh\n{script}\n")).expect("a script");
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).expect("our file");
    let mut settings = node.settings.clone();
    settings.postgresql.bin_name.0.insert(program.to_owned(), path.display().to_string());
    settings
}

/// Observes the data directory while the read of `backup_label` blocks.
async fn with_blocked_disk(node: &Node, agent: &LocalPostgres) -> DataDir {
    let label = node.data_dir().join("backup_label");
    nix::unistd::mkfifo(&label, nix::sys::stat::Mode::S_IRWXU).expect("a named pipe");
    let writer = std::fs::File::options().read(true).write(true).open(&label).expect("our pipe");
    let seen = agent.observe(false, short_deadline()).await.data_dir;
    std::fs::remove_file(label).expect("our pipe");
    drop(writer);
    seen
}

async fn slow_query(lab: Lab) {
    let node = lab.primary("pg1").await;
    let expected = node.observe().await;
    signal_postmaster(&node, Signal::SIGSTOP);

    let seen = restarted_agent(&node.settings).observe(false, Deadline::after(Duration::from_secs(3))).await;

    assert_eq!((seen.monitor, seen.data_dir), (Monitor::Failed, expected.data_dir));
}

async fn slow_disk(lab: Lab) {
    let node = lab.primary("pg1").await;
    let agent = restarted_agent(&node.settings);
    assert_eq!(with_blocked_disk(&node, &agent).await, node.observe().await.data_dir);

    std::fs::set_permissions(node.data_dir(), std::fs::Permissions::from_mode(0o300)).expect("our directory");
    let denied = agent.observe(false, soon()).await.data_dir;
    std::fs::set_permissions(node.data_dir(), std::fs::Permissions::from_mode(0o700)).expect("our directory");
    assert!(matches!(denied, DataDir::Inaccessible(_)), "an error, unlike a timeout, is reported: {denied:?}");
}

async fn slow_login(lab: Lab) {
    let primary = lab.primary("pg1").await;
    let standby = lab.standby("pg2", &primary).await;
    signal_postmaster(&standby, Signal::SIGSTOP);

    let diff = restarted_agent(&standby.settings).recovery_diff(&standby.follow_plan(&primary), soon()).await;

    assert_eq!(diff, RecoveryDiff::None);
}

async fn slow_adoption(lab: Lab) {
    let mut node = lab.primary("pg1").await;
    node.reconfigure(|settings| settings.global.synchronous_mode = SyncMode::On).await;
    node.postgres.set_synchronous_names(Some("pg2"), soon()).await.expect("a reload");
    node.settings.postgresql.parameters.insert("work_mem".to_owned(), "5MB".to_owned());
    let (agent, settings) = (restarted_agent(&node.settings), Arc::new(node.settings.clone()));

    signal_postmaster(&node, Signal::SIGSTOP);
    let applied = [agent.adopt(short_deadline()).await, agent.apply_settings(Arc::clone(&settings), true).await];
    signal_postmaster(&node, Signal::SIGCONT);
    assert_eq!(agent.observe(false, soon()).await.state, ServerState::Running);
    let feedback = agent.enforce_feedback(true).await;
    assert!(agent.apply_settings(settings, true).await);

    node.eventually_has("SHOW work_mem", "5MB").await;
    assert_eq!(node.query("SHOW synchronous_standby_names").await, "pg2");
    assert_eq!((applied, feedback.is_ok()), ([false; 2], false), "the engine must try these again");
}

async fn slow_programs(lab: Lab) {
    let node = lab.primary("pg1").await;
    for (script, expected) in [("exec sleep 600", (Role::Primary, true, true)), ("exit 1", (Role::Uninitialized, false, false))] {
        let [control, rewind] =
            ["pg_controldata", "pg_rewind"].map(|program| restarted_agent(&with_fake_program(&lab, &node, program, script)));
        signal_postmaster(&node, Signal::SIGSTOP);

        let (_, by_control, by_rewind) = tokio::join!(control.adopt(short_deadline()), control.can_rewind(), rewind.can_rewind());

        assert_eq!((control.local().role, by_control, by_rewind), expected, "{script}");
    }
}

crate::lab_tests! {
    query_timeout_does_not_mark_data_directory_inaccessible => slow_query;
    running_server_has_data_despite_slow_disk => slow_disk;
    login_timeout_does_not_restart_standby => slow_login;
    primary_unresponsive_at_adoption_keeps_sync_standby => slow_adoption;
    program_timeout_does_not_count_as_failure => slow_programs;
}
