//! The sequential model of the pause workload: a tree with modes, contents and the times that `stat` has shown.

use crate::posix::Errno;
use std::collections::{BTreeMap, BTreeSet};

/// One of the two nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Node {
    /// It defers its changes, and is suspended.
    Holder,
    Other,
}

/// A file that stays open until the round ends.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum File {
    /// The holder appends to it between its changes.
    Log,
    /// The holder has created it and not closed it.
    Lock,
    /// The other node has opened it before the holder's changes.
    Shared,
}

/// A call. Paths are relative to the round's directory, which is "".
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Call {
    /// Creates a file exclusively with mode 644, writes it and closes it.
    Create(&'static str, Vec<u8>),
    /// Creates a file exclusively with mode 644, and keeps it open.
    CreateOpen(&'static str, File),
    /// Opens a file for writing, and keeps it open.
    Open(&'static str, File),
    /// Appends to a file by its path, and closes it.
    Append(&'static str, Vec<u8>),
    /// Appends to an open file.
    Write(File, Vec<u8>),
    Sync(File),
    /// Returns the link count.
    Links(File),
    /// Closes the file if it is open.
    Close(File),
    /// With mode 755.
    MakeDir(&'static str),
    RemoveDir(&'static str),
    Unlink(&'static str),
    Rename(&'static str, &'static str),
    Chmod(&'static str, u32),
    Stat(&'static str),
    Read(&'static str),
    List(&'static str),
    SyncDirectories,
}

/// What `stat` shows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stat {
    /// The permission bits.
    pub mode: u32,
    /// The modification and change times, in nanoseconds.
    pub times: [i128; 2],
}

/// The result of a call.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    Done,
    Stat(Stat),
    Links(u64),
    Bytes(Vec<u8>),
    Names(BTreeSet<String>),
    Failed(Errno),
}

#[derive(Clone, Debug)]
struct Inode {
    mode: u32,
    data: Vec<u8>,
    /// As the last `stat` has shown them, unless the inode has changed since.
    times: Option<[i128; 2]>,
}

#[derive(Clone, Debug)]
pub(super) struct Tree {
    names: BTreeMap<&'static str, usize>,
    inodes: Vec<Inode>,
    open: BTreeMap<File, usize>,
}

pub(super) fn parent(path: &'static str) -> &'static str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

impl Call {
    /// The directories whose delegations cover the call. It changes nothing if there are none.
    pub(super) fn directories(&self) -> Vec<&'static str> {
        match *self {
            Call::Chmod(path @ ("" | "d"), _) => vec![path],
            Call::Create(path, _)
            | Call::CreateOpen(path, _)
            | Call::Append(path, _)
            | Call::MakeDir(path)
            | Call::RemoveDir(path)
            | Call::Unlink(path)
            | Call::Chmod(path, _) => vec![parent(path)],
            Call::Rename(from, to) => vec![parent(from), parent(to)],
            _ => Vec::new(),
        }
    }
}

impl Tree {
    pub(super) fn new() -> Self {
        let top = Inode { mode: 0o755, data: Vec::new(), times: None };
        Self { names: [("", 0)].into(), inodes: vec![top], open: BTreeMap::new() }
    }

    /// Empty if the file does not exist.
    pub(super) fn data(&self, path: &str) -> &[u8] {
        self.names.get(path).map_or(&[], |inode| &self.inodes[*inode].data)
    }

    fn find(&self, path: &str) -> Result<usize, Errno> {
        self.names.get(path).copied().ok_or(Errno::NOENT)
    }

    fn change(&mut self, inode: usize) -> &mut Inode {
        self.inodes[inode].times = None;
        &mut self.inodes[inode]
    }

    fn set_name(&mut self, path: &'static str, inode: Option<usize>) {
        let before = match inode {
            Some(inode) => self.names.insert(path, inode),
            None => self.names.remove(path),
        };
        for changed in [before, inode, Some(self.names[parent(path)])].into_iter().flatten() {
            self.change(changed);
        }
    }

    fn create(&mut self, path: &'static str, mode: u32, data: &[u8]) -> Result<usize, Errno> {
        if self.names.contains_key(path) {
            return Err(Errno::EXIST);
        }
        self.inodes.push(Inode { mode, data: data.to_vec(), times: None });
        self.set_name(path, Some(self.inodes.len() - 1));
        Ok(self.inodes.len() - 1)
    }

    /// Applies a call. Returns whether it can have had this result.
    pub(super) fn apply(&mut self, call: &Call, reply: &Reply) -> bool {
        self.run(call, reply).unwrap_or_else(Reply::Failed) == *reply
    }

    fn run(&mut self, call: &Call, reply: &Reply) -> Result<Reply, Errno> {
        match *call {
            Call::Create(path, ref data) => drop(self.create(path, 0o644, data)?),
            Call::CreateOpen(path, file) => {
                let inode = self.create(path, 0o644, &[])?;
                self.open.insert(file, inode);
            }
            Call::Open(path, file) => drop(self.open.insert(file, self.find(path)?)),
            Call::Append(path, ref data) => self.change(self.find(path)?).data.extend(data),
            Call::Write(file, ref data) => self.change(self.open[&file]).data.extend(data),
            Call::Links(file) => {
                let links = self.names.values().filter(|inode| **inode == self.open[&file]);
                return Ok(Reply::Links(links.count() as u64));
            }
            Call::MakeDir(path) => drop(self.create(path, 0o755, &[])?),
            Call::RemoveDir(path) | Call::Unlink(path) => {
                self.find(path)?;
                self.set_name(path, None);
            }
            Call::Rename(from, to) => {
                let inode = self.find(from)?;
                self.set_name(from, None);
                self.set_name(to, Some(inode));
            }
            Call::Chmod(path, mode) => self.change(self.find(path)?).mode = mode,
            Call::Stat(path) => {
                let inode = self.find(path)?;
                let Inode { mode, times, .. } = &mut self.inodes[inode];
                let seen = if let Reply::Stat(stat) = reply { stat.times } else { [0; 2] };
                return Ok(Reply::Stat(Stat { mode: *mode, times: *times.get_or_insert(seen) }));
            }
            Call::Read(path) => return Ok(Reply::Bytes(self.inodes[self.find(path)?].data.clone())),
            Call::List(dir) => {
                let entries = self.names.keys().filter(|path| !path.is_empty() && parent(path) == dir);
                let name = |path: &&str| path.rsplit('/').next().unwrap_or_default().to_owned();
                return Ok(Reply::Names(entries.map(name).collect()));
            }
            Call::Sync(_) | Call::Close(_) | Call::SyncDirectories => {}
        }
        Ok(Reply::Done)
    }
}
