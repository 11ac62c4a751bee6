//! The mount state that is passed to the new process (docs/formats.md).

use super::wire::invalid;
use crate::fs::Core;
use crate::handles::{Dir, Opened};
use crate::kernel::SessionState;
use crate::known::KnownState;
use crate::listing::{Listed, ListedState};
use crate::locks::HeldLockState;
use crate::rename_race::RenameRaceState;
use crate::snapshot_nodes::DirectoryNode;
use crate::stale_retry::StaleRetryState;
use fs3_client::{ClientState, FileState, Quiesced, Successor};
use prost::Message;
use std::collections::HashSet;
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;

#[derive(Clone, PartialEq, Message)]
pub(super) struct State {
    /// Identifies the cluster.
    #[prost(string, tag = "1")]
    pub(super) source: String,
    #[prost(message, required, tag = "2")]
    pub(super) session: SessionState,
    #[prost(message, required, tag = "3")]
    pub(super) client: ClientState,
    /// Address of the ring socket, which is the last descriptor. Empty: there is none.
    #[prost(bytes, tag = "4")]
    pub(super) rings: Vec<u8>,
    #[prost(message, required, tag = "5")]
    pub(super) open: OpenState,
}

/// Open files and directories, and the record of the kernel's caches.
#[derive(Clone, PartialEq, Message)]
pub(super) struct OpenState {
    #[prost(message, repeated, tag = "1")]
    files: Vec<OpenFile>,
    #[prost(message, repeated, tag = "2")]
    dirs: Vec<OpenDir>,
    #[prost(message, repeated, tag = "3")]
    held_locks: Vec<HeldLockState>,
    #[prost(message, repeated, tag = "4")]
    known: Vec<KnownState>,
    #[prost(message, repeated, tag = "5")]
    stale_retries: Vec<StaleRetryState>,
    #[prost(message, repeated, tag = "6")]
    rename_races: Vec<RenameRaceState>,
    /// When the mount stopped reading requests, in nanoseconds of [`monotonic`].
    #[prost(uint64, tag = "7")]
    paused: u64,
    #[prost(message, repeated, tag = "8")]
    snapshot_nodes: Vec<DirectoryNode>,
    /// The path of the mount's presence file.
    #[prost(string, optional, tag = "9")]
    presence: Option<String>,
}

/// The clock of [`Instant`], as a value that is comparable across processes.
fn monotonic() -> Duration {
    rustix::time::clock_gettime(rustix::time::ClockId::Monotonic).try_into().unwrap_or_default()
}

#[derive(Clone, PartialEq, Message)]
struct OpenFile {
    #[prost(uint64, tag = "1")]
    handle: u64,
    #[prost(message, required, tag = "2")]
    file: FileState,
    #[prost(bool, tag = "3")]
    may_read: bool,
    #[prost(bool, tag = "4")]
    appends: bool,
    /// The shim of the rank that has opened it for writing.
    #[prost(uint32, optional, tag = "5")]
    shim: Option<u32>,
}

#[derive(Clone, PartialEq, Message)]
struct OpenDir {
    #[prost(uint64, tag = "1")]
    handle: u64,
    #[prost(uint64, tag = "2")]
    inode: u64,
    #[prost(message, required, tag = "3")]
    listed: ListedState,
    // Tag 4 is reserved.
}

impl OpenState {
    /// `None`: a handle is still in use.
    pub(super) fn of(core: &Core, client: &Quiesced, paused: Instant) -> Option<Self> {
        let (mut state, mut inodes) =
            (Self { held_locks: core.locks.state(), ..Self::default() }, HashSet::new());
        for (handle, open) in core.files.all() {
            let (may_read, appends) = (open.may_read, open.appends);
            let shim = open.claim.as_ref().map(|claim| claim.rank().shim);
            state.files.push(OpenFile { handle, file: client.file(&open)?, may_read, appends, shim });
            inodes.insert(open.inode_id());
        }
        for (handle, dir) in core.dirs.all() {
            let listed = dir.listed.try_lock().ok()?.state();
            state.dirs.push(OpenDir { handle, inode: dir.id, listed });
        }
        state.known = core.known.state(&inodes, paused);
        (state.stale_retries, state.rename_races) =
            (core.stale_retries.state(paused), core.rename_races.state());
        state.snapshot_nodes = core.snapshot_nodes.state();
        state.presence = core.ranks.presence_path().map(|path| path.display().to_string());
        state.paused = monotonic().saturating_sub(paused.elapsed()).as_nanos() as u64;
        Some(state)
    }

    /// Restores the state into a mount that has served nothing yet. Returns the start of the pause.
    pub(super) fn restore(self, core: &Core, client: &Successor) -> io::Result<Instant> {
        core.ranks.start(self.presence.as_deref().map(Path::new));
        for OpenFile { handle, file, may_read, appends, shim } in self.files {
            let file = client.file(&file).map_err(io::Error::other)?;
            let access = if may_read { libc::O_RDWR } else { libc::O_WRONLY };
            let flags = access | if appends { libc::O_APPEND } else { 0 };
            let mut opened = Opened::new(file, flags, &core.mappings, true);
            opened.claim = shim.and_then(|shim| core.ranks.claim_for(shim));
            core.files.put(handle, opened);
        }
        for OpenDir { handle, inode, listed } in self.dirs {
            let listed = Listed::from_state(listed)
                .ok_or_else(|| invalid("invalid directory listing position in the handover state"))?;
            core.dirs.put(handle, Dir { id: inode, listed: listed.into() });
        }
        core.locks.inherit(&self.held_locks, &client.lock_session());
        let paused = Instant::now() - monotonic().saturating_sub(Duration::from_nanos(self.paused));
        self.known.iter().flat_map(|known| &known.directory).for_each(|dir| core.locations.inherit(dir));
        core.known.inherit(self.known, paused);
        core.stale_retries.inherit(&self.stale_retries, paused);
        core.rename_races.inherit(self.rename_races);
        core.snapshot_nodes.inherit(self.snapshot_nodes);
        Ok(paused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt, SeedableRng};

    /// A length-delimited protobuf field.
    fn field(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
        let (body, mut bytes) = (parts.concat(), vec![tag << 3 | 2]);
        prost::encode_length_delimiter(body.len(), &mut bytes).unwrap();
        [bytes, body].concat()
    }

    /// Every field of version 1.
    fn golden() -> Vec<u8> {
        let lane = |tag| field(tag, &[&[8, 1, 16, tag, 24, 1]]);
        let locks = field(5, &[&field(1, &[&[8, 9]]), &lane(2), &[24, 3, 32, 4, 40, 5, 48, 6]]);
        let failure = field(4, &[&[8, 7], &field(2, &[b"why"]), &[24, 1]]);
        let file = field(2, &[&field(1, &[&[8, 9]]), &[16, 2, 24, 1], &failure]);
        let listed = field(3, &[&[8, 1], &field(2, &[&[16, 9]]), &[40, 1, 48, 6, 58, 1, 7, 64, 8]]);
        let attributes = field(2, &[&[8, 1, 16, 2, 24, 3, 32, 4], &field(5, &[&[8, 5]])]);
        let known = field(4, &[&[8, 9], &attributes, &field(4, &[&[8, 4, 16, 5]]), &field(5, &[&[8, 9]])]);
        let unanswered = field(8, &[&[8, 1], &field(2, &[b"\x02"])]);
        let fenced = field(1, &[&[8, 1, 16, 2], &field(3, &[b"\x03"]), &[32, 4]]);
        let fence =
            field(7, &[&fenced, &field(2, &[b"last"]), &field(3, &[b"first"]), &field(4, &[&[8, 5]])]);
        let open: [&[u8]; 9] = [
            &field(1, &[&[8, 1], &file, &[24, 1, 32, 1, 40, 9]]),
            &field(2, &[&[8, 1, 16, 2], &listed]),
            &field(3, &[&[8, 1, 16, 2, 24, 1, 32, 4, 40, 1]]),
            &known,
            &field(5, &[&[8, 1, 16, 2, 24, 1, 32, 4, 40, 1, 48, 6]]),
            &field(
                6,
                &[
                    &[8, 1],
                    &field(2, &[&[8, 1, 16, 2, 24, 1]]),
                    &field(3, &[&field(1, &[&[1]]), &[16, 2, 24, 3]]),
                ],
            ),
            &[56, 7],
            &field(8, &[&[8, 1, 16, 2, 24, 3, 32, 4, 40, 5, 48, 6]]),
            &field(9, &[b"/run/p"]),
        ];
        [
            field(1, &[b"fs3:a"]),
            field(2, &[&[8, 7, 16, 44, 24, 3, 32, 4], &field(5, &[b"\x05"]), &[48, 6, 56, 7], &unanswered]),
            field(3, &[&[8, 1, 16, 2], &lane(3), &lane(4), &locks, &field(6, &[&[6, 7]]), &fence]),
            field(4, &[b"\x04"]),
            field(5, &open),
        ]
        .concat()
    }

    #[test]
    fn version_1_matches_its_golden_bytes() {
        let state = State::decode(&golden()[..]).unwrap();
        assert_eq!(state.encode_to_vec(), golden());
        let read = format!("{state:?}");
        for expected in [
            "major: 7, minor: 44, max_readahead: 3, flags: 4, answer: [5], device_major: 6, device_minor: 7",
            "channel: 1, request: [2]",
            "client_id: 1, epoch: 2, meta_lanes: [LaneState { channel: 1, sequence: 3, rests: true }]",
            "session: 3, joins: 4, last_session: 5, lapse_ms: 6 }, leased: [6, 7], fence: ",
            "session: Some(1), directory: Some(2), name: Some([3]), remaining_ms: Some(4)",
            "loss: \"last\", unsynced: Some(\"first\"), lost_names: [Name { parent: 5, name: [] }] }) }, rings: [4]",
            "session: 2, writes: true, failure: Some(Failure { kind: 7, message: \"why\", is_reported: true })",
            "handle: 1, inode: 2, listed: ListedState { first: 1",
            "end: true, parent: 6, cursors: [[7]], skipped: 8",
            "file: 1, inode: 2, whole: true, owner: 4, is_lost: true",
            "data: 1, generation: 2, version: 3, length: 4",
            "names: [Believed { hash: 4, millis: 5 }]",
            "thread: 1, new_name: Some(2), is_stat: true, name: Some(4), is_past_first_name: true, missing: Some(6)",
            "thread: 1, last: [RecentLookup { inode: 1, name: Some(2), is_cached: true }]",
            "Aliases { inodes: [1], name: 2, which: 3 }) }], paused: 7",
            "node: 1, parent: 2, inode: 3, snapshot_id: 4, index: 5, lookups: 6",
            "appends: true, shim: Some(9)",
            "presence: Some(\"/run/p\")",
        ] {
            assert!(read.contains(expected), "{expected} is not in {read}");
        }
    }

    #[test]
    fn corrupt_states_never_cause_a_panic() {
        let mut random = rand_chacha::ChaCha8Rng::seed_from_u64(1);
        for _ in 0..20_000 {
            let mut bytes = golden();
            for _ in 0..random.random_range(1..4) {
                let at = random.random_range(0..bytes.len());
                bytes[at] = random.random();
            }
            let Ok(state) = State::decode(&bytes[..]) else { continue };
            crate::known::Known::default().inherit(state.open.known, Instant::now());
            crate::snapshot_nodes::SnapshotNodes::default().inherit(state.open.snapshot_nodes);
            for listed in state.open.dirs.into_iter().filter_map(|dir| Listed::from_state(dir.listed)) {
                assert!(listed.from(1, 0).count() >= 2);
            }
        }
    }
}
