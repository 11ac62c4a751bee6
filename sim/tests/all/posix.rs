//! The checker of histories: what fits, what does not, and that it says why.

use firefly_sim::posix::{
    Answer, Attributes, Call, Errno, Fd, History, How, Misfit, Operation, Time, Verdict, check,
};
use std::collections::BTreeSet;

const OPEN: How = How { create: false, exclusive: false, truncate: false };
const CREATE: How = How { create: true, exclusive: false, truncate: false };
const ANEW: How = How { create: true, exclusive: false, truncate: true };

/// A history in which one operation follows the other, but for those that are given times.
#[derive(Default)]
struct Story {
    history: History,
    now: Time,
}

impl Story {
    fn at(&mut self, begin: Time, end: Time, node: u32, call: Call, answer: Answer) -> &mut Self {
        self.now = self.now.max(end);
        self.history.push(Operation { node, program: node, begin, end, call, answer });
        self
    }

    fn then(&mut self, node: u32, call: Call, answer: Answer) -> &mut Self {
        let begin = self.now + 1;
        self.at(begin, begin + 1, node, call, answer)
    }

    fn open(&mut self, node: u32, path: &str, fd: Fd, how: How, inode: u64) -> &mut Self {
        self.then(node, Call::Open { path: path.into(), fd, how }, Answer::Opened(Some(inode)))
    }

    fn write(&mut self, node: u32, fd: Fd, at: u64, data: &str) -> &mut Self {
        self.then(node, write(fd, at, data), Answer::Done)
    }

    fn append(&mut self, node: u32, fd: Fd, data: &str) -> &mut Self {
        self.then(node, Call::Append { fd, data: data.into(), durable: false }, Answer::Done)
    }

    fn sync(&mut self, node: u32, fd: Fd) -> &mut Self {
        self.then(node, Call::Sync { fd }, Answer::Done)
    }

    fn close(&mut self, node: u32, fd: Fd) -> &mut Self {
        self.then(node, Call::Close { fd }, Answer::Done)
    }

    fn reads(&mut self, node: u32, fd: Fd, data: &str) -> &mut Self {
        self.then(node, Call::Read { fd, at: 0, want: 100 }, Answer::Bytes(data.into()))
    }

    fn stat(&mut self, node: u32, path: &str, answer: Answer) -> &mut Self {
        self.then(node, Call::Stat { path: path.into() }, answer)
    }

    fn death(&mut self, node: u32) -> &mut Self {
        let now = self.now + 1;
        self.at(now, now, node, Call::Death, Answer::Done)
    }

    fn unlink(&mut self, node: u32, path: &str) -> &mut Self {
        self.then(node, Call::Unlink { path: path.into() }, Answer::Done)
    }

    fn rename(&mut self, node: u32, from: &str, to: &str) -> &mut Self {
        self.then(node, Call::Rename { from: from.into(), to: to.into() }, Answer::Done)
    }

    #[track_caller]
    fn fits(&self) {
        match check(&self.history) {
            Verdict::Fits => {}
            Verdict::Broken(misfit) => panic!("{misfit}"),
            Verdict::Undecided(why) => panic!("{why}"),
        }
    }

    /// The operation that does not fit is the last one. `missed`: what it does not know of, if that is told.
    #[track_caller]
    fn breaks(&self, missed: Option<&str>) -> Misfit {
        let Verdict::Broken(misfit) = check(&self.history) else { panic!("it fits") };
        assert_eq!(misfit.operation, *self.history.operations.last().unwrap(), "{misfit}");
        let known = misfit.missed.as_ref().map_or(String::new(), |missed| missed.call.to_string());
        assert!(known.contains(missed.unwrap_or("")), "it should have missed {missed:?}:\n{misfit}");
        *misfit
    }
}

fn write(fd: Fd, at: u64, data: &str) -> Call {
    Call::Write { fd, at, data: data.into(), durable: false }
}

fn file(inode: u64, length: u64) -> Answer {
    Answer::File(Attributes { inode, length, links: Some(1) })
}

fn names(names: &[&str]) -> Answer {
    Answer::Names(names.iter().map(|name| (*name).to_owned()).collect())
}

const GONE: Answer = Answer::Failed(Errno::NOENT);

#[test]
fn one_program_after_the_other() {
    let mut story = Story::default();
    story.open(1, "a", 1, ANEW, 7).write(1, 1, 0, "hello").close(1, 1).stat(2, "a", file(7, 5));
    story.open(2, "a", 2, OPEN, 7).reads(2, 2, "hello").rename(1, "a", "b").stat(2, "a", GONE);
    story.unlink(1, "b").reads(2, 2, "hello").then(2, Call::List { path: String::new() }, names(&[]));
    story.fits();
}

#[test]
fn a_clone_has_what_the_file_held() {
    let tell = |text: &str| {
        let mut story = Story::default();
        story.open(1, "a", 1, ANEW, 7).write(1, 1, 0, "one");
        story.then(2, Call::Clone { from: "a".into(), to: "b".into() }, Answer::Done);
        // The copy stays, whatever becomes of the file and its writer.
        story.write(1, 1, 0, "two").death(1).open(2, "b", 2, OPEN, 8).reads(2, 2, text);
        story
    };
    tell("one").fits();
    tell("two").breaks(None);
    tell("").breaks(None);
}

#[test]
fn a_file_that_was_put_twice_is_not_empty() {
    let mut story = Story::default();
    story.open(1, "a", 1, ANEW, 7).write(1, 1, 0, "one").close(1, 1);
    story.open(1, "a", 2, ANEW, 7).write(1, 2, 0, "two").close(1, 2).open(2, "a", 3, OPEN, 7);
    story.reads(2, 3, "").breaks(Some("write fd 2"));
}

#[test]
fn two_nodes_that_make_one_file_leave_one_of_both_texts() {
    let tell = |text: &str| {
        let mut story = Story::default();
        let open = |fd| Call::Open { path: "a".into(), fd, how: ANEW };
        story.at(10, 20, 1, open(1), Answer::Opened(Some(7))).at(11, 21, 2, open(2), Answer::Opened(Some(7)));
        story.at(30, 40, 1, write(1, 0, "one"), Answer::Done).at(31, 41, 2, write(2, 0, "two"), Answer::Done);
        story.close(1, 1).close(2, 2).open(3, "a", 3, OPEN, 7).reads(3, 3, text);
        story
    };
    tell("one").fits();
    tell("two").fits();
    tell("").breaks(Some("write"));
    tell("owo").breaks(None);
}

#[test]
fn a_file_written_anew_after_its_removal_is_there() {
    let mut story = Story::default();
    story.open(1, "a", 1, ANEW, 7).close(1, 1).unlink(2, "a");
    story.open(1, "a", 2, ANEW, 8).write(1, 2, 0, "new").sync(1, 2).stat(1, "a", file(8, 3)).fits();
    story.stat(2, "a", GONE).breaks(Some("open \"a\""));
    // The fault itself: the removed file is opened.
    let mut story = Story::default();
    story.open(1, "a", 1, ANEW, 7).close(1, 1).unlink(2, "a");
    story.open(1, "a", 2, ANEW, 7).breaks(Some("unlink"));
}

#[test]
fn a_rotated_log_keeps_its_lines() {
    let mut story = Story::default();
    story.open(1, "log", 1, ANEW, 7).write(1, 1, 0, "old").close(1, 1).rename(2, "log", "log.1");
    story.open(1, "log", 2, ANEW, 7).breaks(Some("rename"));
}

#[test]
fn an_open_that_meets_a_rename_may_cut_the_file_under_its_new_name() {
    let mut story = Story::default();
    story.open(1, "log", 1, ANEW, 7).write(1, 1, 0, "old").close(1, 1);
    story.at(100, 200, 1, Call::Open { path: "log".into(), fd: 2, how: ANEW }, Answer::Opened(Some(7)));
    story.at(110, 120, 2, Call::Rename { from: "log".into(), to: "log.1".into() }, Answer::Done);
    story.at(130, 140, 2, Call::Stat { path: "log.1".into() }, file(7, 3));
    story.stat(2, "log.1", file(7, 0)).fits();
}

#[test]
fn who_was_cut_elsewhere_loses_nothing_that_it_writes_later() {
    let mut story = Story::default();
    story.open(1, "a", 1, ANEW, 7).write(1, 1, 0, "12345").sync(1, 1);
    story.then(2, Call::Truncate { path: "a".into(), length: 0 }, Answer::Done);
    story.append(1, 1, "678").sync(1, 1).stat(2, "a", file(7, 3)).fits();
    story.open(2, "a", 2, OPEN, 7).reads(2, 2, "").breaks(Some("append"));
}

#[test]
fn who_follows_a_file_reads_no_zeros() {
    let mut story = Story::default();
    story.open(1, "a", 1, ANEW, 7).append(1, 1, "one").open(2, "a", 2, OPEN, 7).reads(2, 2, "one");
    story.append(1, 1, "two").reads(2, 2, "one\0\0\0").breaks(None);
}

#[test]
fn appends_stand_one_after_the_other() {
    let tell = |text: &str| {
        let mut story = Story::default();
        story.open(1, "a", 1, CREATE, 7).open(2, "a", 2, CREATE, 7).append(1, 1, "one").append(2, 2, "two");
        story.reads(1, 1, text);
        story
    };
    tell("onetwo").fits();
    tell("two").breaks(None);
    tell("one").breaks(Some("append fd 2"));
    tell("twoone").breaks(None);
}

#[test]
fn a_name_that_is_replaced_is_always_there() {
    let mut story = Story::default();
    for nth in 0..4 {
        let fd = nth;
        story.open(1, "new", fd, ANEW, nth).close(1, fd).rename(1, "new", "a");
    }
    story.stat(2, "a", GONE).breaks(Some("rename"));
}

#[test]
fn a_write_without_room_changes_nothing() {
    let mut story = Story::default();
    story.open(1, "a", 1, ANEW, 7).then(1, write(1, 0, "12345"), Answer::Failed(Errno::NOSPC));
    story.stat(1, "a", file(7, 0)).fits();
    story.stat(1, "a", file(7, 5)).breaks(None);
}

#[test]
fn a_refused_truncate_changes_nothing() {
    let mut story = Story::default();
    let refused = Answer::Failed(Errno(13));
    story.open(1, "a", 1, ANEW, 7).write(1, 1, 0, "text").sync(1, 1);
    story.then(2, Call::Truncate { path: "a".into(), length: 0 }, refused).reads(1, 1, "text").fits();
    story.reads(1, 1, "\0\0\0\0").breaks(None);
}

#[test]
fn a_dead_writer_loses_what_it_had_not_synced_and_that_for_good() {
    let tell = |seen: &[&str]| {
        let mut story = Story::default();
        story.open(1, "a", 1, ANEW, 7).write(1, 1, 0, "old").sync(1, 1).write(1, 1, 0, "newer").death(1);
        story.open(2, "a", 2, OPEN, 7);
        for text in seen {
            story.reads(2, 2, text);
        }
        story
    };
    tell(&["old", "old"]).fits();
    tell(&["newer", "newer"]).fits();
    tell(&["new", "new"]).fits();
    tell(&["old", "newer"]).breaks(None);
    tell(&["newer", "old"]).breaks(None);
    tell(&["ol"]).breaks(None);
    // Nor does it come back when the file grows.
    let mut story = tell(&["old"]);
    story.then(2, Call::SetLength { fd: 2, length: 5 }, Answer::Done).reads(2, 2, "old\0\0").fits();
    story.reads(2, 2, "older").breaks(None);
    let mut story = tell(&["old"]);
    story.then(2, Call::SetLength { fd: 2, length: 5 }, Answer::Done).reads(2, 2, "older").breaks(None);
    // Who appends without having looked does so at some end.
    let mut story = tell(&[]);
    story.append(2, 2, "!").reads(2, 2, "old!").fits();
}

#[test]
fn closed_data_outlive_their_writer() {
    let mut story = Story::default();
    story
        .open(1, "a", 1, ANEW, 7)
        .write(1, 1, 0, "text")
        .close(1, 1)
        .death(1)
        .stat(2, "a", file(7, 4))
        .fits();
    story.stat(2, "a", file(7, 0)).breaks(None);
}

#[test]
fn a_listing_tells_of_each_name_at_some_moment() {
    let tell = |seen: &[&str]| {
        let mut story = Story::default();
        story.open(1, "a", 1, ANEW, 7).open(1, "b", 2, ANEW, 8);
        story.at(100, 200, 2, Call::List { path: String::new() }, names(seen));
        story.at(110, 120, 1, Call::Rename { from: "a".into(), to: "c".into() }, Answer::Done);
        story
    };
    tell(&["a", "b", "c"]).fits();
    tell(&["b"]).fits();
    assert!(matches!(check(&tell(&["a", "c"]).history), Verdict::Broken(_)));
    assert!(matches!(check(&tell(&["a", "b", "d"]).history), Verdict::Broken(_)));
}

#[test]
fn an_unanswered_call_happens_once_or_not_and_not_after_its_end() {
    let tell = |seen: &[Answer]| {
        let mut story = Story::default();
        story.open(1, "a", 1, ANEW, 7);
        story.at(100, 200, 1, Call::Unlink { path: "a".into() }, Answer::Unknown);
        for (nth, answer) in seen.iter().enumerate() {
            let begin = 110 + 60 * nth as Time;
            story.at(begin, begin + 5, 2, Call::Stat { path: "a".into() }, answer.clone());
        }
        story
    };
    let there = file(7, 0);
    tell(&[there.clone(), GONE, GONE, GONE]).fits();
    tell(&[there.clone(), there.clone(), there.clone(), there.clone()]).fits();
    tell(&[GONE, there.clone()]).breaks(None);
    tell(&[there.clone(), there.clone(), there, GONE]).breaks(None);
}

#[test]
fn what_its_node_saw_of_an_unanswered_write_may_be_lost_with_the_node() {
    let tell = |dies: bool, seen: &[u64]| {
        let mut story = Story::default();
        story.open(1, "a", 1, ANEW, 7);
        story.at(100, 900, 1, Call::Append { fd: 1, data: "data".into(), durable: true }, Answer::Unknown);
        story.at(110, 120, 1, Call::Stat { path: "a".into() }, file(7, 4));
        if dies {
            story.at(200, 300, 1, Call::Death, Answer::Done);
        }
        story.now = 900;
        for length in seen {
            story.stat(2, "a", file(7, *length));
        }
        story
    };
    tell(true, &[0, 0]).fits();
    tell(true, &[4, 4]).fits();
    tell(true, &[4, 0]).breaks(None);
    tell(false, &[4]).fits();
    tell(false, &[0]).breaks(None);
}

#[test]
fn long_reads_see_one_page_after_the_other() {
    let (old, new) = ("o".repeat(8), "n".repeat(8));
    for (piece, fits) in [(0, false), (4, true), (8, false)] {
        let mut story = Story::default();
        story.history.piece = piece;
        story.open(1, "a", 1, ANEW, 7).write(1, 1, 0, &old);
        story.at(100, 200, 2, Call::Read { fd: 1, at: 0, want: 8 }, Answer::Bytes(b"nnnnoooo".into()));
        story.at(110, 190, 1, write(1, 0, &new), Answer::Done);
        assert_eq!(check(&story.history) == Verdict::Fits, fits, "pieces of {piece}");
    }
}

#[test]
fn folders_move_with_all_that_is_in_them() {
    let dir = |path: &str| Call::MakeDir { path: path.into() };
    let mut story = Story::default();
    story.then(1, dir("d"), Answer::Done).open(1, "d/a", 1, ANEW, 7).then(
        1,
        dir("d"),
        Answer::Failed(Errno::EXIST),
    );
    story.then(2, Call::RemoveDir { path: "d".into() }, Answer::Failed(Errno::NOTEMPTY)).rename(2, "d", "e");
    story.stat(1, "e/a", file(7, 0)).stat(1, "d", GONE).stat(1, "e", Answer::Directory).fits();
    story.stat(1, "d/a", file(7, 0)).breaks(Some("rename"));
}

#[test]
fn it_says_what_was_missed() {
    let mut story = Story::default();
    story.open(1, "a", 1, ANEW, 7).write(1, 1, 0, "one").write(1, 1, 0, "two").open(2, "a", 2, OPEN, 7);
    let text = story.reads(2, 2, "one").breaks(Some("\"two\"")).to_string();
    assert!(text.contains("expected: from byte 0: 3 bytes \"two\", but got 3 bytes \"one\""), "{text}");
    let seen: BTreeSet<&str> = text.lines().filter(|line| line.contains("open")).collect();
    assert_eq!(seen.len(), 1, "the report must start at the missed operation:\n{text}");
}
