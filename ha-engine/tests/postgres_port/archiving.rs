//! A crashed primary archives its remaining WAL before crash recovery.

use ha_engine::ports::StopMode;
use ha_engine::ports::postgres::*;
use ha_engine::{Cancel, CancelSource};

use crate::lab::{Lab, Node, eventually, stop_request};

/// Returns a crashed primary and two segments that it has not archived. `command` runs only after the crash.
async fn crashed(lab: &Lab, command: &str) -> (Node, [String; 2]) {
    let mut settings = lab.settings("pg1");
    let command = format!("test -e {}/crashed && {command}", lab.path().display());
    settings.postgresql.parameters.extend([("archive_mode".to_owned(), "on".to_owned()), ("archive_command".to_owned(), command)]);
    let node = lab.node_with(settings);
    node.bootstrap().await;
    let switch = async |table| node.query(&format!("CREATE TABLE {table} (); SELECT pg_walfile_name(pg_switch_wal())")).await;
    let segments = [switch("a").await, switch("b").await];
    node.postgres.stop(stop_request(StopMode::Immediate), None).await;
    std::fs::write(lab.path().join("crashed"), "").expect("a file");
    (node, segments)
}

async fn relative_path(lab: Lab) {
    let (node, segments) = crashed(&lab, "cp %p ../../%f").await;

    node.postgres.single_user_recovery(&Cancel::never()).await.expect("crash recovery succeeds");

    assert_eq!(segments.map(|name| lab.path().join(name).exists()), [true; 2]);
}

/// Cancels crash recovery while the first segment needs another `seconds`. Returns which segments are still marked as ready.
async fn cancelled(lab: &Lab, seconds: f32) -> [bool; 2] {
    let command = format!("touch ../../begun && until test -e ../../cancelled; do sleep 0.05; done && sleep {seconds}");
    let (node, segments) = crashed(lab, &command).await;
    let source = CancelSource::new();
    let cancel = async {
        eventually("a running command", async || std::fs::metadata(lab.path().join("begun")).map_err(|error| error.to_string())).await;
        source.cancel();
        std::fs::write(lab.path().join("cancelled"), "").expect("a file");
    };
    let token = source.token();
    assert!(tokio::join!(node.postgres.single_user_recovery(&token), cancel).0.is_err());
    segments.map(|name| node.data_dir().join(format!("pg_wal/archive_status/{name}.ready")).exists())
}

crate::lab_tests! {
    archive_command_runs_in_the_data_directory => relative_path;
    cancellation_lets_current_segment_finish => async |lab| assert_eq!(cancelled(&lab, 0.2).await, [false, true]);
    cancellation_kills_hung_archive_command => async |lab| assert_eq!(cancelled(&lab, 600.0).await, [true, true]);
}
