//! Runs the embedding example unchanged.

#[path = "../../examples/two_servers.rs"]
#[expect(dead_code, reason = "a test has no use for `main`")]
mod two_servers;

crate::lab_tests! {
    two_embedded_engines_switch_over_without_agent => |lab| async move {
        two_servers::run(lab.bin_dir(), lab.path()).await.expect("the example succeeds");
    };
}
