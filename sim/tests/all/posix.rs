//! Tests of the history checker: accepted histories, rejected ones, and its explanations.

use firefly_sim::posix::{
    Attributes, Call, Errno, Fd, History, Mismatch, OpenFlags, Operation, Reply, Time, Verdict, check,
};
use std::collections::BTreeSet;

const OPEN: OpenFlags = OpenFlags { create: false, exclusive: false, truncate: false };
const CREATE: OpenFlags = OpenFlags { create: true, exclusive: false, truncate: false };
const TRUNCATE: OpenFlags = OpenFlags { create: true, exclusive: false, truncate: true };

/// A builder for histories. Operations are sequential unless they are given explicit times.
#[derive(Default)]
struct Scenario {
    history: History,
    now: Time,
}

impl Scenario {
    fn at(&mut self, begin: Time, end: Time, node: u32, call: Call, reply: Reply) -> &mut Self {
        self.now = self.now.max(end);
        self.history.push(Operation { node, program: node, begin, end, call, reply });
        self
    }

    fn then(&mut self, node: u32, call: Call, reply: Reply) -> &mut Self {
        let begin = self.now + 1;
        self.at(begin, begin + 1, node, call, reply)
    }

    fn open(&mut self, node: u32, path: &str, fd: Fd, how: OpenFlags, inode: u64) -> &mut Self {
        self.then(node, Call::Open { path: path.into(), fd, how }, Reply::Opened(Some(inode)))
    }

    fn write(&mut self, node: u32, fd: Fd, at: u64, data: &str) -> &mut Self {
        self.then(node, write(fd, at, data), Reply::Done)
    }

    fn append(&mut self, node: u32, fd: Fd, data: &str) -> &mut Self {
        self.then(node, Call::Append { fd, data: data.into(), durable: false }, Reply::Done)
    }

    fn sync(&mut self, node: u32, fd: Fd) -> &mut Self {
        self.then(node, Call::Sync { fd }, Reply::Done)
    }

    fn close(&mut self, node: u32, fd: Fd) -> &mut Self {
        self.then(node, Call::Close { fd }, Reply::Done)
    }

    fn reads(&mut self, node: u32, fd: Fd, data: &str) -> &mut Self {
        self.then(node, Call::Read { fd, at: 0, want: 100 }, Reply::Bytes(data.into()))
    }

    fn stat(&mut self, node: u32, path: &str, reply: Reply) -> &mut Self {
        self.then(node, Call::Stat { path: path.into() }, reply)
    }

    fn death(&mut self, node: u32) -> &mut Self {
        let now = self.now + 1;
        self.at(now, now, node, Call::Death, Reply::Done)
    }

    fn unlink(&mut self, node: u32, path: &str) -> &mut Self {
        self.then(node, Call::Unlink { path: path.into() }, Reply::Done)
    }

    fn rename(&mut self, node: u32, from: &str, to: &str) -> &mut Self {
        self.then(node, Call::Rename { from: from.into(), to: to.into() }, Reply::Done)
    }

    #[track_caller]
    fn fits(&self) {
        match check(&self.history) {
            Verdict::Fits => {}
            Verdict::Broken(mismatch) => panic!("{mismatch}"),
            Verdict::Undecided(why) => panic!("{why}"),
        }
    }

    /// Asserts that the last operation is the violation. `missed` is part of the call that the report must
    /// name as missed.
    #[track_caller]
    fn breaks(&self, missed: Option<&str>) -> Mismatch {
        let Verdict::Broken(mismatch) = check(&self.history) else { panic!("it fits") };
        assert_eq!(mismatch.operation, *self.history.operations.last().unwrap(), "{mismatch}");
        let known = mismatch.missed.as_ref().map_or(String::new(), |missed| missed.call.to_string());
        assert!(known.contains(missed.unwrap_or("")), "it should have missed {missed:?}:\n{mismatch}");
        *mismatch
    }
}

fn write(fd: Fd, at: u64, data: &str) -> Call {
    Call::Write { fd, at, data: data.into(), durable: false }
}

fn file(inode: u64, length: u64) -> Reply {
    Reply::File(Attributes { inode, length, links: Some(1) })
}

fn names(names: &[&str]) -> Reply {
    Reply::Names(names.iter().map(|name| (*name).to_owned()).collect())
}

const GONE: Reply = Reply::Failed(Errno::NOENT);

#[test]
fn sequential_operations_fit() {
    let mut scenario = Scenario::default();
    scenario.open(1, "a", 1, TRUNCATE, 7).write(1, 1, 0, "hello").close(1, 1).stat(2, "a", file(7, 5));
    scenario.open(2, "a", 2, OPEN, 7).reads(2, 2, "hello").rename(1, "a", "b").stat(2, "a", GONE);
    scenario.unlink(1, "b").reads(2, 2, "hello").then(2, Call::List { path: String::new() }, names(&[]));
    scenario.fits();
}

#[test]
fn a_clone_has_the_contents_at_the_time_of_cloning() {
    let build = |text: &str| {
        let mut scenario = Scenario::default();
        scenario.open(1, "a", 1, TRUNCATE, 7).write(1, 1, 0, "one");
        scenario.then(2, Call::Clone { from: "a".into(), to: "b".into() }, Reply::Done);
        // The clone is unaffected by later writes, and by the writer's crash.
        scenario.write(1, 1, 0, "two").death(1).open(2, "b", 2, OPEN, 8).reads(2, 2, text);
        scenario
    };
    build("one").fits();
    build("two").breaks(None);
    build("").breaks(None);
}

#[test]
fn a_file_that_was_put_twice_is_not_empty() {
    let mut scenario = Scenario::default();
    scenario.open(1, "a", 1, TRUNCATE, 7).write(1, 1, 0, "one").close(1, 1);
    scenario.open(1, "a", 2, TRUNCATE, 7).write(1, 2, 0, "two").close(1, 2).open(2, "a", 3, OPEN, 7);
    scenario.reads(2, 3, "").breaks(Some("write fd 2"));
}

#[test]
fn two_nodes_that_make_one_file_leave_one_of_both_texts() {
    let build = |text: &str| {
        let mut scenario = Scenario::default();
        let open = |fd| Call::Open { path: "a".into(), fd, how: TRUNCATE };
        scenario.at(10, 20, 1, open(1), Reply::Opened(Some(7))).at(
            11,
            21,
            2,
            open(2),
            Reply::Opened(Some(7)),
        );
        scenario.at(30, 40, 1, write(1, 0, "one"), Reply::Done).at(
            31,
            41,
            2,
            write(2, 0, "two"),
            Reply::Done,
        );
        scenario.close(1, 1).close(2, 2).open(3, "a", 3, OPEN, 7).reads(3, 3, text);
        scenario
    };
    build("one").fits();
    build("two").fits();
    build("").breaks(Some("write"));
    build("owo").breaks(None);
}

#[test]
fn a_file_that_is_recreated_after_its_removal_exists() {
    let mut scenario = Scenario::default();
    scenario.open(1, "a", 1, TRUNCATE, 7).close(1, 1).unlink(2, "a");
    scenario.open(1, "a", 2, TRUNCATE, 8).write(1, 2, 0, "new").sync(1, 2).stat(1, "a", file(8, 3)).fits();
    scenario.stat(2, "a", GONE).breaks(Some("open \"a\""));
    // The fault itself: the removed file is opened.
    let mut scenario = Scenario::default();
    scenario.open(1, "a", 1, TRUNCATE, 7).close(1, 1).unlink(2, "a");
    scenario.open(1, "a", 2, TRUNCATE, 7).breaks(Some("unlink"));
}

#[test]
fn a_rotated_log_keeps_its_lines() {
    let mut scenario = Scenario::default();
    scenario.open(1, "log", 1, TRUNCATE, 7).write(1, 1, 0, "old").close(1, 1).rename(2, "log", "log.1");
    scenario.open(1, "log", 2, TRUNCATE, 7).breaks(Some("rename"));
}

#[test]
fn an_open_concurrent_with_a_rename_may_truncate_the_renamed_file() {
    let mut scenario = Scenario::default();
    scenario.open(1, "log", 1, TRUNCATE, 7).write(1, 1, 0, "old").close(1, 1);
    scenario.at(100, 200, 1, Call::Open { path: "log".into(), fd: 2, how: TRUNCATE }, Reply::Opened(Some(7)));
    scenario.at(110, 120, 2, Call::Rename { from: "log".into(), to: "log.1".into() }, Reply::Done);
    scenario.at(130, 140, 2, Call::Stat { path: "log.1".into() }, file(7, 3));
    scenario.stat(2, "log.1", file(7, 0)).fits();
}

#[test]
fn writes_after_a_remote_truncation_are_kept() {
    let mut scenario = Scenario::default();
    scenario.open(1, "a", 1, TRUNCATE, 7).write(1, 1, 0, "12345").sync(1, 1);
    scenario.then(2, Call::Truncate { path: "a".into(), length: 0 }, Reply::Done);
    scenario.append(1, 1, "678").sync(1, 1).stat(2, "a", file(7, 3)).fits();
    scenario.open(2, "a", 2, OPEN, 7).reads(2, 2, "").breaks(Some("append"));
}

#[test]
fn a_reader_of_a_growing_file_sees_no_zeros() {
    let mut scenario = Scenario::default();
    scenario.open(1, "a", 1, TRUNCATE, 7).append(1, 1, "one").open(2, "a", 2, OPEN, 7).reads(2, 2, "one");
    scenario.append(1, 1, "two").reads(2, 2, "one\0\0\0").breaks(None);
}

#[test]
fn appends_do_not_overlap() {
    let build = |text: &str| {
        let mut scenario = Scenario::default();
        scenario
            .open(1, "a", 1, CREATE, 7)
            .open(2, "a", 2, CREATE, 7)
            .append(1, 1, "one")
            .append(2, 2, "two");
        scenario.reads(1, 1, text);
        scenario
    };
    build("onetwo").fits();
    build("two").breaks(None);
    build("one").breaks(Some("append fd 2"));
    build("twoone").breaks(None);
}

#[test]
fn a_name_that_is_replaced_is_always_there() {
    let mut scenario = Scenario::default();
    for nth in 0..4 {
        let fd = nth;
        scenario.open(1, "new", fd, TRUNCATE, nth).close(1, fd).rename(1, "new", "a");
    }
    scenario.stat(2, "a", GONE).breaks(Some("rename"));
}

#[test]
fn a_write_that_fails_with_enospc_changes_nothing() {
    let mut scenario = Scenario::default();
    scenario.open(1, "a", 1, TRUNCATE, 7).then(1, write(1, 0, "12345"), Reply::Failed(Errno::NOSPC));
    scenario.stat(1, "a", file(7, 0)).fits();
    scenario.stat(1, "a", file(7, 5)).breaks(None);
}

#[test]
fn a_refused_truncate_changes_nothing() {
    let mut scenario = Scenario::default();
    let refused = Reply::Failed(Errno(13));
    scenario.open(1, "a", 1, TRUNCATE, 7).write(1, 1, 0, "text").sync(1, 1);
    scenario.then(2, Call::Truncate { path: "a".into(), length: 0 }, refused).reads(1, 1, "text").fits();
    scenario.reads(1, 1, "\0\0\0\0").breaks(None);
}

#[test]
fn the_fate_of_a_crashed_writers_unsynced_data_is_settled_once() {
    let build = |seen: &[&str]| {
        let mut scenario = Scenario::default();
        scenario
            .open(1, "a", 1, TRUNCATE, 7)
            .write(1, 1, 0, "old")
            .sync(1, 1)
            .write(1, 1, 0, "newer")
            .death(1);
        scenario.open(2, "a", 2, OPEN, 7);
        for text in seen {
            scenario.reads(2, 2, text);
        }
        scenario
    };
    build(&["old", "old"]).fits();
    build(&["newer", "newer"]).fits();
    build(&["new", "new"]).fits();
    build(&["old", "newer"]).breaks(None);
    build(&["newer", "old"]).breaks(None);
    build(&["ol"]).breaks(None);
    // Nor does it come back when the file grows.
    let mut scenario = build(&["old"]);
    scenario.then(2, Call::SetLength { fd: 2, length: 5 }, Reply::Done).reads(2, 2, "old\0\0").fits();
    scenario.reads(2, 2, "older").breaks(None);
    let mut scenario = build(&["old"]);
    scenario.then(2, Call::SetLength { fd: 2, length: 5 }, Reply::Done).reads(2, 2, "older").breaks(None);
    // An append without a previous read uses one of the possible lengths.
    let mut scenario = build(&[]);
    scenario.append(2, 2, "!").reads(2, 2, "old!").fits();
}

#[test]
fn closed_data_outlive_their_writer() {
    let mut scenario = Scenario::default();
    scenario
        .open(1, "a", 1, TRUNCATE, 7)
        .write(1, 1, 0, "text")
        .close(1, 1)
        .death(1)
        .stat(2, "a", file(7, 4))
        .fits();
    scenario.stat(2, "a", file(7, 0)).breaks(None);
}

#[test]
fn a_listing_observes_each_name_at_some_moment() {
    let build = |seen: &[&str]| {
        let mut scenario = Scenario::default();
        scenario.open(1, "a", 1, TRUNCATE, 7).open(1, "b", 2, TRUNCATE, 8);
        scenario.at(100, 200, 2, Call::List { path: String::new() }, names(seen));
        scenario.at(110, 120, 1, Call::Rename { from: "a".into(), to: "c".into() }, Reply::Done);
        scenario
    };
    build(&["a", "b", "c"]).fits();
    build(&["b"]).fits();
    assert!(matches!(check(&build(&["a", "c"]).history), Verdict::Broken(_)));
    assert!(matches!(check(&build(&["a", "b", "d"]).history), Verdict::Broken(_)));
}

#[test]
fn an_unanswered_call_happens_once_or_not_and_not_after_its_end() {
    let build = |seen: &[Reply]| {
        let mut scenario = Scenario::default();
        scenario.open(1, "a", 1, TRUNCATE, 7);
        scenario.at(100, 200, 1, Call::Unlink { path: "a".into() }, Reply::Unknown);
        for (nth, reply) in seen.iter().enumerate() {
            let begin = 110 + 60 * nth as Time;
            scenario.at(begin, begin + 5, 2, Call::Stat { path: "a".into() }, reply.clone());
        }
        scenario
    };
    let there = file(7, 0);
    build(&[there.clone(), GONE, GONE, GONE]).fits();
    build(&[there.clone(), there.clone(), there.clone(), there.clone()]).fits();
    build(&[GONE, there.clone()]).breaks(None);
    build(&[there.clone(), there.clone(), there, GONE]).breaks(None);
}

#[test]
fn a_write_with_an_unknown_result_may_be_lost_with_its_node() {
    let build = |dies: bool, seen: &[u64]| {
        let mut scenario = Scenario::default();
        scenario.open(1, "a", 1, TRUNCATE, 7);
        scenario.at(100, 900, 1, Call::Append { fd: 1, data: "data".into(), durable: true }, Reply::Unknown);
        scenario.at(110, 120, 1, Call::Stat { path: "a".into() }, file(7, 4));
        if dies {
            scenario.at(200, 300, 1, Call::Death, Reply::Done);
        }
        scenario.now = 900;
        for length in seen {
            scenario.stat(2, "a", file(7, *length));
        }
        scenario
    };
    build(true, &[0, 0]).fits();
    build(true, &[4, 4]).fits();
    build(true, &[4, 0]).breaks(None);
    build(false, &[4]).fits();
    build(false, &[0]).breaks(None);
}

#[test]
fn long_reads_see_one_page_after_the_other() {
    let (old, new) = ("o".repeat(8), "n".repeat(8));
    for (piece, fits) in [(0, false), (4, true), (8, false)] {
        let mut scenario = Scenario::default();
        scenario.history.piece = piece;
        scenario.open(1, "a", 1, TRUNCATE, 7).write(1, 1, 0, &old);
        scenario.at(100, 200, 2, Call::Read { fd: 1, at: 0, want: 8 }, Reply::Bytes(b"nnnnoooo".into()));
        scenario.at(110, 190, 1, write(1, 0, &new), Reply::Done);
        assert_eq!(check(&scenario.history) == Verdict::Fits, fits, "pieces of {piece}");
    }
}

#[test]
fn directories_move_with_their_contents() {
    let dir = |path: &str| Call::MakeDir { path: path.into() };
    let mut scenario = Scenario::default();
    scenario.then(1, dir("d"), Reply::Done).open(1, "d/a", 1, TRUNCATE, 7).then(
        1,
        dir("d"),
        Reply::Failed(Errno::EXIST),
    );
    scenario
        .then(2, Call::RemoveDir { path: "d".into() }, Reply::Failed(Errno::NOTEMPTY))
        .rename(2, "d", "e");
    scenario.stat(1, "e/a", file(7, 0)).stat(1, "d", GONE).stat(1, "e", Reply::Directory).fits();
    scenario.stat(1, "d/a", file(7, 0)).breaks(Some("rename"));
}

#[test]
fn the_report_names_the_missed_operation() {
    let mut scenario = Scenario::default();
    scenario
        .open(1, "a", 1, TRUNCATE, 7)
        .write(1, 1, 0, "one")
        .write(1, 1, 0, "two")
        .open(2, "a", 2, OPEN, 7);
    let text = scenario.reads(2, 2, "one").breaks(Some("\"two\"")).to_string();
    assert!(text.contains("expected: from byte 0: 3 bytes \"two\", but got 3 bytes \"one\""), "{text}");
    let seen: BTreeSet<&str> = text.lines().filter(|line| line.contains("open")).collect();
    assert_eq!(seen.len(), 1, "the report must start at the missed operation:\n{text}");
}
