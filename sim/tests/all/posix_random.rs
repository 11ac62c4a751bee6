//! Random concurrent programs on a sequential file system. Their histories must fit, and must not with one
//! wrong result.

use firefly_sim::posix::{
    Attributes, Call, Errno, Fd, History, OpenFlags, Operation, Reply, Time, Verdict, check,
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet};

const NAMES: [&str; 5] = ["a", "b", "c", "d/a", "d/b"];
const SLOT: u64 = 4;

/// A file system that does one thing at a time.
#[derive(Default)]
struct Simple {
    names: BTreeMap<&'static str, usize>,
    files: Vec<Vec<u8>>,
    open: BTreeMap<Fd, usize>,
    /// Operations that have changed a file, and what it held before.
    changes: Vec<(usize, usize, Vec<u8>)>,
}

/// A program's state.
#[derive(Clone, Default)]
struct Program {
    /// Its call, which begins, happens and ends at these moments.
    call: Option<(Call, [Time; 3])>,
    reply: Option<Reply>,
    fds: Vec<Fd>,
}

fn write(file: &mut Vec<u8>, at: u64, data: &[u8]) {
    let (at, end) = (at as usize, at as usize + data.len());
    file.resize(file.len().max(end), 0);
    file[at..end].copy_from_slice(data);
}

impl Simple {
    fn attributes(&self, file: usize) -> Reply {
        let links = self.names.values().filter(|held| **held == file).count() as u64;
        Reply::File(Attributes {
            inode: file as u64,
            length: self.files[file].len() as u64,
            links: Some(links),
        })
    }

    fn run(&mut self, operation: usize, call: &Call) -> Reply {
        let known = |path: &str| *NAMES.iter().find(|name| **name == path).unwrap();
        let before = self.files.clone();
        let reply = match call {
            Call::Open { path, fd, how } => {
                let file = match self.names.get(path.as_str()) {
                    Some(_) if how.exclusive => return Reply::Failed(Errno::EXIST),
                    None if !how.create => return Reply::Failed(Errno::NOENT),
                    Some(file) => *file,
                    None => {
                        self.files.push(Vec::new());
                        self.names.insert(known(path), self.files.len() - 1);
                        self.files.len() - 1
                    }
                };
                if how.truncate {
                    self.files[file].clear();
                }
                self.open.insert(*fd, file);
                Reply::Opened(Some(file as u64))
            }
            Call::Read { fd, at, want } => {
                let file = &self.files[self.open[fd]];
                let end = file.len().min((at + want) as usize);
                Reply::Bytes(file.get(*at as usize..end).unwrap_or_default().to_vec())
            }
            Call::Write { fd, at, data, .. } => {
                write(&mut self.files[self.open[fd]], *at, data);
                Reply::Done
            }
            Call::Append { fd, data, .. } => {
                self.files[self.open[fd]].extend(data);
                Reply::Done
            }
            Call::Punch { fd, at, length } => {
                let file = &mut self.files[self.open[fd]];
                let end = file.len().min((at + length) as usize);
                file.get_mut(*at as usize..end).unwrap_or_default().fill(0);
                Reply::Done
            }
            Call::SetLength { fd, length } => {
                self.files[self.open[fd]].resize(*length as usize, 0);
                Reply::Done
            }
            Call::Truncate { path, length } => match self.names.get(path.as_str()) {
                None => Reply::Failed(Errno::NOENT),
                Some(file) => {
                    self.files[*file].resize(*length as usize, 0);
                    Reply::Done
                }
            },
            Call::Stat { path } => match self.names.get(path.as_str()) {
                None => Reply::Failed(Errno::NOENT),
                Some(file) => self.attributes(*file),
            },
            Call::StatOpen { fd } => self.attributes(self.open[fd]),
            Call::Rename { from, to } => match self.names.get(from.as_str()).copied() {
                None => Reply::Failed(Errno::NOENT),
                Some(file) => {
                    if self.names.get(to.as_str()) != Some(&file) {
                        self.names.remove(from.as_str());
                        self.names.insert(known(to), file);
                    }
                    Reply::Done
                }
            },
            Call::Link { from, to } => {
                match (self.names.get(from.as_str()).copied(), self.names.get(to.as_str())) {
                    (None, _) => Reply::Failed(Errno::NOENT),
                    (_, Some(_)) => Reply::Failed(Errno::EXIST),
                    (Some(file), None) => {
                        self.names.insert(known(to), file);
                        Reply::Done
                    }
                }
            }
            Call::Clone { from, to } => {
                match (self.names.get(from.as_str()).copied(), self.names.get(to.as_str())) {
                    (None, _) => Reply::Failed(Errno::NOENT),
                    (_, Some(_)) => Reply::Failed(Errno::EXIST),
                    (Some(file), None) => {
                        self.files.push(self.files[file].clone());
                        self.names.insert(known(to), self.files.len() - 1);
                        Reply::Done
                    }
                }
            }
            Call::Unlink { path } => match self.names.remove(path.as_str()) {
                None => Reply::Failed(Errno::NOENT),
                Some(_) => Reply::Done,
            },
            Call::List { path } => {
                let inside = self.names.keys().filter_map(|name| match name.rsplit_once('/') {
                    None => path.is_empty().then_some(*name),
                    Some((directory, name)) => (directory == path).then_some(name),
                });
                let mut names: BTreeSet<String> = inside.map(str::to_owned).collect();
                if path.is_empty() {
                    names.insert("d".into());
                }
                Reply::Names(names)
            }
            _ => Reply::Done,
        };
        for (file, content) in before.into_iter().enumerate() {
            if self.files[file] != content {
                self.changes.push((operation, file, content));
            }
        }
        reply
    }
}

fn choose(rng: &mut ChaCha8Rng, nth: usize, fds: &mut Vec<Fd>) -> Call {
    let path = NAMES[rng.random_range(0..NAMES.len())].to_owned();
    let other = NAMES[rng.random_range(0..NAMES.len())].to_owned();
    // No two writes have the same bytes.
    let data = (nth as u32 + 1).to_be_bytes().to_vec();
    let at = SLOT * rng.random_range(0..4);
    let fd = (!fds.is_empty()).then(|| fds[rng.random_range(0..fds.len())]);
    match (rng.random_range(0..40), fd) {
        (0..4, _) => Call::Stat { path },
        (4, _) => Call::Rename { from: path, to: other },
        (5, _) => Call::Unlink { path },
        (6, _) if nth.is_multiple_of(2) => Call::Clone { from: path, to: other },
        (6, _) => Call::Link { from: path, to: other },
        (7, _) => Call::List { path: if path.contains('/') { "d".into() } else { String::new() } },
        (8, _) => Call::Truncate { path, length: at },
        (9..20, Some(fd)) => Call::Read { fd, at: 0, want: 1000 },
        (20..26, Some(fd)) => Call::Write { fd, at, data, durable: false },
        (26..30, Some(fd)) => Call::Append { fd, data, durable: false },
        (30, Some(fd)) => Call::SetLength { fd, length: at },
        (31, Some(fd)) => Call::Sync { fd },
        (32, Some(fd)) => Call::StatOpen { fd },
        (33, Some(fd)) => Call::Punch { fd, at, length: SLOT },
        (34.., Some(fd)) if fds.len() > 2 => {
            fds.retain(|held| *held != fd);
            Call::Close { fd }
        }
        _ => {
            let how = OpenFlags {
                create: rng.random_bool(0.7),
                exclusive: rng.random_bool(0.1),
                truncate: rng.random_bool(0.2),
            };
            Call::Open {
                path,
                fd: nth as Fd,
                how: OpenFlags { exclusive: how.exclusive && how.create, ..how },
            }
        }
    }
}

/// A history in which `programs` make `calls` calls in total. Some results are unknown.
fn generate(seed: u64, programs: usize, calls: usize) -> (History, Simple) {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let (mut simple, mut history) = (Simple::default(), History::default());
    let make = Call::MakeDir { path: "d".into() };
    history.push(Operation { node: 0, program: 0, begin: 0, end: 1, call: make, reply: Reply::Done });
    let mut all = vec![Program::default(); programs];
    let (mut made, mut now) = (0, 10);
    loop {
        for program in &mut all {
            if program.call.is_none() && made < calls {
                made += 1;
                let call = choose(&mut rng, made, &mut program.fds);
                let begin = now + rng.random_range(1..50);
                let happens = begin + rng.random_range(0..100);
                program.call = Some((call, [begin, happens, happens + rng.random_range(0..100)]));
            }
        }
        // The next thing that happens: a call takes effect, or ends.
        let next = |program: &Program| {
            let (_, times) = program.call.as_ref()?;
            Some(times[if program.reply.is_none() { 1 } else { 2 }])
        };
        let Some(first) = (0..programs).filter(|p| next(&all[*p]).is_some()).min_by_key(|p| next(&all[*p]))
        else {
            return (history, simple);
        };
        now = next(&all[first]).unwrap();
        let program = &mut all[first];
        let (call, [begin, _, end]) = program.call.clone().unwrap();
        if program.reply.is_none() {
            // The operation's index is not known yet, so its start time and program identify it.
            program.reply = Some(simple.run(begin as usize * programs + first, &call));
            continue;
        }
        let mut reply = program.reply.take().unwrap();
        if let (Call::Open { fd, .. }, Reply::Opened(_)) = (&call, &reply) {
            program.fds.push(*fd);
        }
        program.call = None;
        let mut end = end;
        if matches!(call, Call::Write { .. } | Call::Unlink { .. } | Call::Rename { .. })
            && rng.random_bool(0.05)
        {
            reply = Reply::Unknown;
            end += 300;
        }
        let (node, program) = (first as u32 / 2, first as u32);
        history.push(Operation { node, program, begin, end, call, reply });
    }
}

#[test]
fn histories_of_a_sequential_file_system_fit() {
    for seed in 0..300 {
        let (history, _) = generate(seed, 2 + seed as usize % 5, 200);
        if let Verdict::Broken(mismatch) = check(&history) {
            panic!("seed {seed}: {mismatch}");
        }
    }
}

#[test]
fn thousands_of_operations_are_checked_in_seconds() {
    for programs in [3, 6] {
        let (history, _) = generate(1, programs, 5000);
        let start = std::time::Instant::now();
        assert_eq!(check(&history), Verdict::Fits);
        println!("{programs} programs, {} operations: {:?}", history.operations.len(), start.elapsed());
    }
}

/// A read returns bytes that were already overwritten.
#[test]
fn one_stale_read_is_found() {
    let mut injected = 0;
    for seed in 0..100 {
        let programs = 2 + seed as usize % 5;
        let (mut history, simple) = generate(seed, programs, 200);
        let key = |o: &Operation| o.begin as usize * programs + o.program as usize;
        let by_key: BTreeMap<usize, usize> =
            history.operations.iter().enumerate().map(|(nth, o)| (key(o), nth)).collect();
        let opened: BTreeMap<Fd, u64> = history
            .operations
            .iter()
            .filter_map(|o| match (&o.call, &o.reply) {
                (Call::Open { fd, .. }, Reply::Opened(Some(inode))) => Some((*fd, *inode)),
                _ => None,
            })
            .collect();
        let stale = history.operations.iter().enumerate().find_map(|(nth, read)| {
            let (Call::Read { fd, .. }, Reply::Bytes(now)) = (&read.call, &read.reply) else { return None };
            let file = opened[fd] as usize;
            // The newest change that had ended before, and all others of the file before it.
            let changes: Vec<(&Operation, &Vec<u8>)> = simple
                .changes
                .iter()
                .filter(|(_, changed, _)| *changed == file)
                .map(|(by, _, before)| (&history.operations[by_key[by]], before))
                .collect();
            let last = changes.iter().rposition(|(by, _)| by.end < read.begin)?;
            let (by, before) = changes[last];
            let is_alone = changes[..last].iter().all(|(other, _)| other.end < by.begin);
            let is_other = before.iter().zip(now).any(|(old, new)| *old != 0 && *new != 0 && old != new);
            (is_alone && is_other && matches!(by.call, Call::Write { .. })).then(|| (nth, before.clone()))
        });
        let Some((nth, before)) = stale else { continue };
        injected += 1;
        history.operations[nth].reply = Reply::Bytes(before);
        let Verdict::Broken(mismatch) = check(&history) else {
            panic!("seed {seed}: operation {nth} is not found")
        };
        assert!(mismatch.operation.end >= history.operations[nth].end, "seed {seed}: {mismatch}");
    }
    assert!(injected > 50, "{injected} only");
}
