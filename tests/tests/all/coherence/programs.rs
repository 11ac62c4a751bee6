//! Real applications on two nodes, alternating or concurrent.

use super::{on_two_nodes, program, with_nodes};
use firefly_tests::ran;
use std::path::Path;
use std::process::Command;

#[test]
fn two_nodes_alternate_on_one_sqlite_database() {
    on_two_nodes(|here, there| drop(program("sqlite", &[here, there]).ok()));
}

#[test]
fn records_that_python_logs_to_one_file_from_two_nodes_are_all_there() {
    on_two_nodes(|here, there| drop(program("logging_handlers", &[here, there]).ok()));
}

#[test]
fn a_checkpoint_that_is_mapped_stays_as_it_was_while_others_replace_it() {
    on_two_nodes(|here, there| drop(program("mapped_checkpoint", &[here, there]).ok()));
}

#[test]
fn a_synced_mmap_write_is_visible_on_the_other_node() {
    on_two_nodes(|here, there| drop(program("shared_mapping", &[here, there]).ok()));
}

#[test]
fn a_pipeline_passes_results_between_nodes() {
    on_two_nodes(|here, there| drop(program("pipeline", &[here, there]).ok()));
}

#[test]
#[ignore = "slow"]
fn slow_two_nodes_alternate_on_one_git_repository() {
    with_nodes(|nodes| {
        let [one, other] = nodes.directory();
        let git = |directory: &Path, arguments: &[&str]| {
            let mut command = Command::new("git");
            command.arg("-C").arg(directory).args(["-c", "user.name=t", "-c", "user.email=t@example.org"]);
            command
                .args(arguments)
                .env("GIT_CONFIG_GLOBAL", "/dev/null")
                .env("GIT_CONFIG_SYSTEM", "/dev/null");
            ran(command).ok()
        };
        git(&one, &["init", "--quiet", "shared"]);
        let directories = [one.join("shared"), other.join("shared")];
        for commit in 0..6 {
            let directory = &directories[commit % 2];
            for file in 0..5 {
                std::fs::write(directory.join(format!("f{file}")), format!("{commit} {file}\n").repeat(200))
                    .unwrap();
            }
            git(directory, &["add", "."]);
            git(directory, &["commit", "--quiet", "-m", &commit.to_string()]);
            let next = &directories[(commit + 1) % 2];
            assert_eq!(git(next, &["status", "--porcelain"]), "", "after commit {commit}");
            assert_eq!(git(next, &["log", "--format=%s"]).lines().count(), commit + 1);
        }
        git(&directories[0], &["gc", "--quiet", "--prune=now"]);
        git(&directories[1], &["fsck", "--full", "--strict"]);
        let source = directories[1].to_str().unwrap();
        git(&other, &["clone", "--quiet", "--no-local", source, "copy"]);
        assert_eq!(git(&one.join("copy"), &["status", "--porcelain"]), "");
    });
}
