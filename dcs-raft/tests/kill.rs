//! Fault tests with one process per node: killed nodes, deleted files, another cluster's files, full disks and wrong passwords.

mod support;

#[path = "kill/crashes.rs"]
mod crashes;
#[path = "kill/files.rs"]
mod files;
#[path = "kill/passwords.rs"]
mod passwords;

use support::trial;

fn main() {
    support::run_as_node();
    let arguments = libtest_mimic::Arguments::from_args();
    let trials = vec![
        trial("nodes_are_killed_one_at_a_time", crashes::nodes_are_killed_one_at_a_time),
        trial("all_nodes_are_killed_at_once", crashes::all_nodes_are_killed_at_once),
        trial("node_resumes_after_disk_space_is_freed", files::node_resumes_after_disk_space_is_freed),
        trial("wiped_node_rejoins_under_a_new_id", files::wiped_node_rejoins_under_a_new_id),
        trial("a_node_with_the_files_of_another_cluster_is_refused", files::a_node_with_the_files_of_another_cluster_is_refused),
        trial("a_second_node_on_the_same_files_does_not_start", files::a_second_node_on_the_same_files_does_not_start),
        trial("a_new_node_with_another_password_does_not_join", passwords::a_new_node_with_another_password_does_not_join),
        trial("member_with_wrong_password_is_excluded", passwords::member_with_wrong_password_is_excluded),
    ];
    libtest_mimic::run(&arguments, trials).exit();
}
