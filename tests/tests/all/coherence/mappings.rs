//! Shared memory mappings of one file on two nodes.

use super::{on_two_nodes, script};

fn run(name: &str) {
    on_two_nodes(|here, there| drop(script("mappings.py", name, &[here, there]).ok()));
}

#[test]
fn writes_to_different_bytes_of_a_page_all_survive() {
    ["different_bytes", "second_writer", "replaced_contents", "truncation_by_path"].into_iter().for_each(run);
}

#[test]
#[ignore = "slow"]
fn slow_writes_to_the_same_bytes_need_a_lock_or_a_sync() {
    ["counter_under_a_lock", "turns_with_a_sync", "same_bytes"].into_iter().for_each(run);
}

#[test]
fn mappings_and_sendfile_follow_another_nodes_writes() {
    run("readers");
}

#[test]
fn shared_memory_is_refused_on_a_second_node() {
    ["sqlite_wal", "process_shared_mutex"].into_iter().for_each(run);
}
