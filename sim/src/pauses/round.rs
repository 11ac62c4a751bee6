//! One round of the pause workload.

use super::model::{Call, File, Node, Reply, Tree};
use crate::posix::Errno;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeSet;

const DIRECTORIES: [&str; 2] = ["", "d"];
const FILES: [&str; 5] = ["a", "b", "c", "d/a", "d/b"];
/// Empty directories, as programs use them for locks and markers.
const MARKERS: [&str; 2] = ["done", "d/lock"];
const LOG: &str = "log";

const IO_ERROR: Reply = Reply::Failed(Errno(5));

/// Two nodes of one file system.
#[expect(async_fn_in_trait, reason = "a round runs on one thread")]
pub trait Cluster {
    /// Creates the round's directory with mode 755, so that the holder has its delegation.
    async fn begin(&mut self);

    async fn call(&mut self, node: Node, call: &Call) -> Reply;

    /// Pauses the holder or cuts it off. With `is_long`, this returns when the server has stopped waiting for it.
    /// Otherwise the holder may return at any time.
    async fn suspend(&mut self, is_long: bool);

    /// Returns when the holder can reach the server again.
    async fn resume(&mut self);
}

/// What happened in a round that broke no rule.
#[derive(Clone, Copy, Debug)]
pub struct Summary {
    pub calls: usize,
    /// Some of the holder's changes were lost.
    pub has_loss: bool,
}

/// The state if the holder's changes were committed up to some point.
#[derive(Clone)]
struct Prefix {
    tree: Tree,
    /// The directories of the changes after that point.
    lost_in: BTreeSet<&'static str>,
}

impl Prefix {
    fn has_loss(&self) -> bool {
        !self.lost_in.is_empty()
    }
}

struct Round<'a, C> {
    cluster: &'a mut C,
    rng: ChaCha8Rng,
    /// Those that fit all results so far, shortest first.
    prefixes: Vec<Prefix>,
    history: Vec<String>,
}

/// Runs one round. An error names the broken rule, and lists the calls.
pub async fn round(cluster: &mut impl Cluster, seed: u64) -> Result<Summary, String> {
    cluster.begin().await;
    let prefixes = vec![Prefix { tree: Tree::new(), lost_in: BTreeSet::new() }];
    let mut round = Round { cluster, rng: ChaCha8Rng::seed_from_u64(seed), prefixes, history: Vec::new() };
    match round.run().await {
        Ok(()) => Ok(Summary { calls: round.history.len(), has_loss: round.prefixes[0].has_loss() }),
        Err(rule) => Err(format!("{rule}\n{}", round.history.join("\n"))),
    }
}

impl<C: Cluster> Round<'_, C> {
    async fn run(&mut self) -> Result<(), &'static str> {
        let mut setup = vec![Call::MakeDir("d"), Call::CreateOpen(LOG, File::Log), Call::Sync(File::Log)];
        setup.extend(["a", "b", "d/a"].map(|path| Call::Create(path, self.data())));
        for call in setup {
            self.defer(call).await?;
        }
        let (is_shared, is_long) = (self.rng.random_bool(0.3), self.rng.random_bool(0.7));
        if is_shared {
            self.observe(Node::Other, Call::Open("a", File::Shared)).await?;
        }
        let mut has_lock_file = false;
        for _ in 0..self.rng.random_range(1..10) {
            let call = match self.rng.random_range(0..20) {
                0..=1 if !std::mem::replace(&mut has_lock_file, true) => {
                    Call::CreateOpen(self.pick(&FILES), File::Lock)
                }
                0..=3 => Call::Write(File::Log, self.data()),
                4 => Call::Sync(File::Log),
                5 => Call::Stat(LOG),
                6..=8 => self.read(),
                _ => self.change(),
            };
            self.defer(call).await?;
        }
        if is_shared && self.rng.random() {
            let removal = if self.rng.random() { Call::Unlink("a") } else { Call::Rename("b", "a") };
            self.defer(removal).await?;
        }

        self.history
            .push(format!("the holder is suspended{}", if is_long { " beyond its leases" } else { "" }));
        self.cluster.suspend(is_long).await;
        for _ in 0..self.rng.random_range(0..4) {
            let call = match self.rng.random_range(0..4) {
                0..=1 if is_shared => Call::Links(File::Shared),
                0..=2 => self.read(),
                _ => self.change(),
            };
            self.observe(Node::Other, call).await?;
        }
        self.cluster.resume().await;
        self.history.push("the holder returns".into());

        self.check_fence().await?;
        self.check_final_state().await
    }

    /// After a loss, the next operation in its directory fails, and so do the holder's changes.
    async fn check_fence(&mut self) -> Result<(), &'static str> {
        if self.rng.random_bool(0.3) {
            let dir = self.pick(&DIRECTORIES);
            let reply = self.call(Node::Holder, &Call::List(dir)).await;
            // The path of "d" leads through "".
            let must_fail = |prefix: &Prefix| prefix.lost_in.contains(dir) || prefix.lost_in.contains("");
            let rule = "the next operation in a directory must fail if, and only if, a change there was lost";
            self.retain(rule, |prefix| must_fail(prefix) == (reply == IO_ERROR))?;
        }
        for _ in 0..self.rng.random_range(0..3) {
            let call = self.change();
            match self.call(Node::Holder, &call).await {
                reply if reply == IO_ERROR => {
                    self.retain("a change failed without a loss", |p| p.has_loss())?
                }
                reply => {
                    let rule = "a change succeeded after a loss, or contradicts the earlier results";
                    self.retain(rule, |p| {
                        p.tree.apply(&call, &reply) && !(p.has_loss() && reply == Reply::Done)
                    })?;
                }
            }
        }
        let reply = self.call(Node::Holder, &Call::SyncDirectories).await;
        let rule = "a sync must fail if, and only if, a change was lost";
        self.retain(rule, |prefix| reply == if prefix.has_loss() { IO_ERROR } else { Reply::Done })
    }

    async fn check_final_state(&mut self) -> Result<(), &'static str> {
        for file in [File::Log, File::Lock] {
            let reply = self.call(Node::Holder, &Call::Close(file)).await;
            self.retain("a close failed without a loss", |prefix| reply == Reply::Done || prefix.has_loss())?;
        }
        self.observe(Node::Other, Call::Close(File::Shared)).await?;
        for node in [Node::Other, Node::Holder] {
            let stats = DIRECTORIES.into_iter().chain(FILES).chain(MARKERS).map(Call::Stat);
            for call in stats.chain(DIRECTORIES.map(Call::List)).chain(FILES.map(Call::Read)) {
                self.observe(node, call).await?;
            }
        }
        // A loss may also discard earlier writes that were not synced.
        let log = self.call(Node::Other, &Call::Read(LOG)).await;
        self.retain("a write was lost, or has outlived a change that preceded it", |prefix| match &log {
            Reply::Bytes(log) if prefix.has_loss() => prefix.tree.data(LOG).starts_with(log),
            log => prefix.tree.apply(&Call::Read(LOG), log),
        })?;
        let stat = self.call(Node::Other, &Call::Stat(LOG)).await;
        let rule = "the times of a written file have changed by themselves";
        self.retain(rule, |prefix| prefix.has_loss() || prefix.tree.apply(&Call::Stat(LOG), &stat))
    }

    /// A call of the holder before it is suspended. It sees all its own changes.
    async fn defer(&mut self, call: Call) -> Result<(), &'static str> {
        let reply = self.call(Node::Holder, &call).await;
        let mut all = self.prefixes.pop().expect("one prefix fits");
        let before = all.clone();
        if !all.tree.apply(&call, &reply) {
            return Err("a result of the holder contradicts its own changes or the times that it has seen");
        }
        let directories = call.directories();
        if reply == Reply::Done && matches!(call, Call::Create(..) | Call::Append(..)) {
            self.prefixes.clear();
        } else if reply == Reply::Done && !directories.is_empty() {
            self.prefixes.push(before);
            self.prefixes.iter_mut().for_each(|prefix| prefix.lost_in.extend(&directories));
        } else if call == Call::Sync(File::Log) {
            // The changes before the last write are durable with it.
            self.prefixes.retain(|prefix| prefix.tree.data(LOG) == all.tree.data(LOG));
        }
        self.prefixes.push(all);
        Ok(())
    }

    async fn observe(&mut self, node: Node, call: Call) -> Result<(), &'static str> {
        let reply = self.call(node, &call).await;
        let rule = "no prefix of the holder's changes explains the last result and all earlier ones";
        self.retain(rule, |prefix| prefix.tree.apply(&call, &reply))
    }

    async fn call(&mut self, node: Node, call: &Call) -> Reply {
        let reply = self.cluster.call(node, call).await;
        self.history.push(format!("{node:?}: {call:?} -> {reply:?}"));
        reply
    }

    fn retain(
        &mut self,
        rule: &'static str,
        fits: impl FnMut(&mut Prefix) -> bool,
    ) -> Result<(), &'static str> {
        self.prefixes.retain_mut(fits);
        if self.prefixes.is_empty() { Err(rule) } else { Ok(()) }
    }

    fn pick(&mut self, paths: &[&'static str]) -> &'static str {
        paths.choose(&mut self.rng).expect("a path")
    }

    fn data(&mut self) -> Vec<u8> {
        self.rng.random::<[u8; 3]>().into()
    }

    fn any_path(&mut self) -> &'static str {
        self.pick(&[&DIRECTORIES[..], &FILES, &MARKERS].concat())
    }

    fn read(&mut self) -> Call {
        match self.rng.random_range(0..4) {
            0 => Call::List(self.pick(&DIRECTORIES)),
            1 => Call::Read(self.pick(&FILES)),
            _ => Call::Stat(self.any_path()),
        }
    }

    fn change(&mut self) -> Call {
        let (file, marker) = (self.pick(&FILES), self.pick(&MARKERS));
        match self.rng.random_range(0..16) {
            0 => Call::Create(file, self.data()),
            1 => Call::Append(file, self.data()),
            2..=4 => Call::MakeDir(marker),
            5..=6 => Call::RemoveDir(marker),
            7..=9 => Call::Unlink(file),
            10..=12 => {
                Call::Rename(file, self.pick(&Vec::from_iter(FILES.into_iter().filter(|to| *to != file))))
            }
            _ => Call::Chmod(
                self.pick(&[&DIRECTORIES[..], &FILES].concat()),
                0o700 + self.rng.random_range(0..0o100),
            ),
        }
    }
}
