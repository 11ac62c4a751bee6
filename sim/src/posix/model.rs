//! The sequential model of a file system: the effect of each step, and the check of its observation.

use super::content::{Content, Fit, Writers};
use super::history::{Attributes, Call, Errno, Fd, OpenFlags, Tree};
use super::steps::{Act, Step, parent};
use std::collections::BTreeMap;
use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::sync::Arc;

/// A value that is hashed once and shared.
#[derive(Clone, Debug)]
pub(super) struct Shared<T> {
    value: Arc<T>,
    hash: u64,
}

impl<T: Hash> Shared<T> {
    pub(super) fn new(value: T) -> Self {
        let mut hasher = DefaultHasher::new();
        value.hash(&mut hasher);
        Self { hash: hasher.finish(), value: Arc::new(value) }
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> Hash for Shared<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.hash.hash(state);
    }
}

impl<T: PartialEq> PartialEq for Shared<T> {
    fn eq(&self, other: &Self) -> bool {
        self.hash == other.hash && (Arc::ptr_eq(&self.value, &other.value) || self.value == other.value)
    }
}

impl<T: Eq> Eq for Shared<T> {}

/// Files are numbered by the step that made them.
type FileId = usize;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Node {
    Directory,
    File(FileId),
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct File {
    /// Its inode number, once a program has observed it.
    inode: Option<u64>,
    content: Shared<Content>,
    /// The node that created the file, while the create is not durable.
    new_on: Option<u32>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Descriptor {
    file: FileId,
    /// Its open created the file.
    made: bool,
}

/// An object that a step reads or changes in the current state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Touched<'a> {
    Path(&'a str),
    File(FileId),
    Descriptor(Fd),
    Everything,
}

/// The whole file system at one moment.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct State {
    names: BTreeMap<String, Node>,
    files: BTreeMap<FileId, File>,
    open: BTreeMap<Fd, Descriptor>,
}

impl State {
    fn node(&self, path: &str) -> Option<Node> {
        if path.is_empty() { Some(Node::Directory) } else { self.names.get(path).copied() }
    }

    /// The error if a path's parent is not an existing directory.
    fn parent_error(&self, path: &str) -> Option<Errno> {
        let mut above = parent(path);
        loop {
            match self.node(above) {
                Some(Node::Directory) if above == parent(path) => return None,
                Some(Node::Directory) => return Some(Errno::NOENT),
                Some(Node::File(_)) => return Some(Errno::NOTDIR),
                None => above = parent(above),
            }
        }
    }

    fn is_empty(&self, path: &str) -> bool {
        !self.names.keys().any(|name| is_below(name, path))
    }

    fn find(&self, inode: u64) -> Option<(FileId, &File)> {
        self.files.iter().find(|(_, file)| file.inode == Some(inode)).map(|(id, file)| (*id, file))
    }

    fn links(&self, file: FileId) -> u64 {
        self.names.values().filter(|node| **node == Node::File(file)).count() as u64
    }

    /// The file of a descriptor.
    fn opened(&self, fd: Fd) -> Option<(FileId, &File)> {
        let id = self.open.get(&fd)?.file;
        Some((id, self.files.get(&id)?))
    }

    /// Forgets files that nobody can reach.
    fn sweep(&mut self) {
        let Self { names, files, open } = self;
        files.retain(|id, _| {
            open.values().any(|descriptor| descriptor.file == *id)
                || names.values().any(|node| *node == Node::File(*id))
        });
    }

    fn with(&self, file: FileId, content: Content) -> State {
        let mut state = self.clone();
        if let Some(file) = state.files.get_mut(&file) {
            file.content = Shared::new(content);
        }
        state
    }

    fn changed(&self, file: FileId, change: impl FnOnce(&mut Content)) -> State {
        let mut content = (*self.files[&file].content).clone();
        change(&mut content);
        self.with(file, content)
    }

    /// Makes the file's creation durable.
    fn settled(mut self, file: FileId) -> State {
        if let Some(file) = self.files.get_mut(&file) {
            file.new_on = None;
        }
        self
    }

    /// All states in which each non-durable create of `node` is either lost or kept.
    fn without_new(self, node: u32) -> Vec<State> {
        let new: Vec<FileId> =
            self.files.iter().filter(|(_, file)| file.new_on == Some(node)).map(|(id, _)| *id).collect();
        let mut states = vec![self];
        for file in new {
            let lost: Vec<State> = states.iter().map(|state| state.without(file)).collect();
            states.extend(lost);
            states = states.into_iter().map(|state| state.settled(file)).collect();
        }
        states
    }

    fn without(&self, file: FileId) -> State {
        let mut state = self.clone();
        state.names.retain(|_, node| *node != Node::File(file));
        state.sweep();
        state
    }

    fn seen(&self, file: FileId, fit: Fit<Content>) -> Fit<State> {
        match fit {
            Fit::No => Fit::No,
            Fit::Same => Fit::Same,
            Fit::Then(contents) => Fit::Then(contents.into_iter().map(|c| self.with(file, c)).collect()),
        }
    }

    /// Binds the file to this inode number, if that is consistent.
    fn name_inode(&self, file: FileId, inode: u64) -> Fit<State> {
        match (self.files[&file].inode, self.find(inode)) {
            (Some(known), _) if known == inode => Fit::Same,
            (None, None) => {
                let mut state = self.clone();
                state.files.insert(file, File { inode: Some(inode), ..self.files[&file].clone() });
                then(state)
            }
            _ => Fit::No,
        }
    }

    /// All errors that the call could return in this state.
    fn errors(&self, call: &Call) -> Vec<Errno> {
        let mut errors = Vec::new();
        let missing = |path: &str| {
            self.parent_error(path).or_else(|| self.node(path).is_none().then_some(Errno::NOENT))
        };
        let directory = |path: &str| (self.node(path) == Some(Node::Directory)).then_some(Errno::ISDIR);
        match call {
            Call::Open { path, how: OpenFlags { create: false, .. }, .. }
            | Call::Truncate { path, .. }
            | Call::Unlink { path } => errors.extend(missing(path).or_else(|| directory(path))),
            Call::Open { path, how, .. } => {
                errors.extend(self.parent_error(path));
                match self.node(path) {
                    Some(_) if how.exclusive => errors.push(Errno::EXIST),
                    _ => errors.extend(directory(path)),
                }
            }
            Call::Stat { path } => errors.extend(missing(path)),
            Call::List { path } | Call::RemoveDir { path } => {
                let is_directory = self.node(path) == Some(Node::Directory);
                errors.extend(missing(path).or((!is_directory).then_some(Errno::NOTDIR)));
                if is_directory && matches!(call, Call::RemoveDir { .. }) && !self.is_empty(path) {
                    errors.push(Errno::NOTEMPTY);
                }
            }
            Call::MakeDir { path } => {
                errors.extend(self.parent_error(path));
                errors.extend(self.node(path).map(|_| Errno::EXIST));
            }
            Call::Link { from, to } | Call::Clone { from, to } => {
                errors.extend(missing(from));
                errors.extend(self.parent_error(to));
                errors.extend(self.node(to).map(|_| Errno::EXIST));
            }
            Call::Rename { from, to } => {
                errors.extend(missing(from));
                errors.extend(self.parent_error(to));
                if is_below(to, from) {
                    errors.push(Errno::INVAL);
                }
                match (self.node(from), self.node(to)) {
                    (Some(Node::File(_)), Some(Node::Directory)) => errors.push(Errno::ISDIR),
                    (Some(Node::Directory), Some(Node::File(_))) => errors.push(Errno::NOTDIR),
                    (Some(Node::Directory), Some(Node::Directory)) if from != to && !self.is_empty(to) => {
                        errors.push(Errno::NOTEMPTY);
                    }
                    _ => {}
                }
                if is_below(from, to) {
                    errors.push(Errno::NOTEMPTY);
                }
            }
            _ => {}
        }
        errors
    }

    fn is_possible(&self, call: &Call) -> bool {
        self.errors(call).is_empty()
    }

    /// Applies a step, if it fits. A read-only step gives [`Fit::Same`], so applying it now excludes no
    /// order. `id` is the id of a file that the step creates.
    pub(super) fn take(&self, id: usize, step: &Step) -> Fit<State> {
        match &step.act {
            Act::Open { path, fd, how, inode, makes } => {
                self.open_file((id, *makes), path, (*fd, step.node), *how, *inode)
            }
            Act::SetLength { fd, length, made_too } => {
                let Some(descriptor) = self.open.get(fd) else { return Fit::No };
                if descriptor.made && !made_too {
                    return Fit::Same;
                }
                then(self.changed(descriptor.file, |content| content.set_length(*length)))
            }
            Act::Close { fd, keeps } => {
                let Some((file, _)) = self.opened(*fd) else { return Fit::No };
                let mut state = self.changed(file, |content| match keeps {
                    true => content.sync(Writers::Descriptor(*fd)),
                    false => content.doubt(Writers::Descriptor(*fd)),
                });
                state.open.remove(fd);
                state.sweep();
                then(if *keeps { state.settled(file) } else { state })
            }
            Act::Read { fd, at, want, got } => match self.opened(*fd) {
                Some((id, file)) => self.seen(id, file.content.read(*at, *want, got)),
                None => Fit::No,
            },
            Act::Link { fd, to } => match self.opened(*fd) {
                Some((file, _))
                    if self.links(file) > 0 && self.parent_error(to).is_none() && self.node(to).is_none() =>
                {
                    let mut state = self.clone();
                    state.names.insert(to.clone(), Node::File(file));
                    then(state)
                }
                _ => Fit::No,
            },
            Act::Copy { fd, to } => match self.opened(*fd) {
                Some((_, file)) if self.parent_error(to).is_none() && self.node(to).is_none() => {
                    let mut content = (*file.content).clone();
                    // Live nodes flush their writes before a clone.
                    content.sync(Writers::All);
                    let mut state = self.clone();
                    state.names.insert(to.clone(), Node::File(id));
                    let content = Shared::new(content);
                    state.files.insert(id, File { inode: None, content, new_on: None });
                    then(state)
                }
                _ => Fit::No,
            },
            Act::EndsAt { fd, length } => match self.opened(*fd) {
                Some((id, file)) => self.seen(id, file.content.length_is(*length)),
                None => Fit::No,
            },
            Act::Write { fd, at, data, durable } => {
                let Some((file, known)) = self.opened(*fd) else { return Fit::No };
                let writer = (!durable || step.is_optional).then_some((step.node, *fd));
                self.write(file, known, at.is_none(), step, |content, in_doubt| {
                    content.write(at.unwrap_or(content.len()), data, writer, in_doubt);
                })
            }
            Act::Punch { fd, at, length, durable } => {
                let Some((file, known)) = self.opened(*fd) else { return Fit::No };
                let who = (!durable || step.is_optional).then_some((step.node, *fd));
                // A punch stops at the end of the file, and so settles the length.
                self.write(file, known, true, step, |content, in_doubt| {
                    content.punch(*at, *length, who, in_doubt);
                })
            }
            Act::Sync { fd } => match self.opened(*fd) {
                Some((file, _)) => {
                    let synced = self.changed(file, |content| content.sync(Writers::Node(step.node)));
                    then(synced.settled(file))
                }
                None => Fit::No,
            },
            Act::Lost { fd } => match self.opened(*fd) {
                Some((file, _)) => {
                    then(self.changed(file, |content| content.doubt(Writers::Node(step.node))))
                }
                None => Fit::No,
            },
            Act::ResolvesTo { path, inode } => match self.node(path) {
                Some(Node::File(file)) => self.name_inode(file, *inode),
                _ => Fit::No,
            },
            Act::IsDirectory { path } | Act::CanList { path } => {
                fits(self.node(path) == Some(Node::Directory))
            }
            Act::HasLength { inode, length } => match self.find(*inode) {
                Some((id, file)) => self.seen(id, file.content.length_is(*length)),
                None => Fit::Same,
            },
            Act::Found(attributes) => match self.find(attributes.inode) {
                Some((file, _)) => self.check_links(file, attributes),
                // Removed since it was found.
                None => fits(attributes.links == Some(0)),
            },
            Act::StatOpen { fd, attributes } => {
                let Some((file, _)) = self.opened(*fd) else { return Fit::No };
                match self.name_inode(file, attributes.inode) {
                    Fit::Same => self.check_links(file, attributes),
                    Fit::Then(states) => match states[0].check_links(file, attributes) {
                        Fit::Same => Fit::Then(states),
                        other => other,
                    },
                    Fit::No => Fit::No,
                }
            }
            Act::Listed { path, is_there } => fits(self.node(path).is_some() == *is_there),
            Act::Snapshot { tree, .. } => self.equals(tree),
            Act::Refused { call, errno } => {
                fits(!errno.depends_on_state() || self.errors(call).contains(errno))
            }
            Act::Death => {
                let mut state = self.clone();
                for file in state.files.values_mut() {
                    let mut content = (*file.content).clone();
                    content.doubt(Writers::Node(step.node));
                    file.content = Shared::new(content);
                }
                Fit::Then(state.without_new(step.node))
            }
            act => self.change_names(act),
        }
    }

    /// Checks all names and contents at once.
    fn equals(&self, tree: &Tree) -> Fit<State> {
        if !self.names.keys().eq(tree.keys()) {
            return Fit::No;
        }
        let mut settled: Option<State> = None;
        for (node, found) in self.names.values().zip(tree.values()) {
            let (file, (inode, bytes)) = match (node, found) {
                (Node::Directory, None) => continue,
                (Node::File(file), Some(found)) => (*file, found),
                _ => return Fit::No,
            };
            let number = |state: &State| state.name_inode(file, *inode);
            let contents = |state: &State| {
                state.seen(file, state.files[&file].content.read(0, bytes.len() as u64 + 1, bytes))
            };
            for check in [&number as &dyn Fn(&State) -> Fit<State>, &contents] {
                match check(settled.as_ref().unwrap_or(self)) {
                    Fit::No => return Fit::No,
                    Fit::Same => {}
                    // Each of these checks leaves one state.
                    Fit::Then(mut states) => settled = states.pop(),
                }
            }
        }
        settled.map_or(Fit::Same, then)
    }

    /// `needs_end` means that the effect depends on the file's length.
    fn write(
        &self,
        file: FileId,
        known: &File,
        needs_end: bool,
        step: &Step,
        write: impl Fn(&mut Content, bool),
    ) -> Fit<State> {
        let contents =
            if needs_end { known.content.with_known_end() } else { vec![(*known.content).clone()] };
        // A write with an unknown result may be partial or complete. A complete one stays visible until its
        // node crashes.
        let in_doubt: &[bool] = if step.is_optional { &[true, false] } else { &[false] };
        let mut written = Vec::new();
        for before in contents {
            for in_doubt in in_doubt {
                let mut content = before.clone();
                write(&mut content, *in_doubt);
                written.push(self.with(file, content));
            }
        }
        Fit::Then(written)
    }

    fn open_file(
        &self,
        (id, makes): (FileId, bool),
        path: &str,
        (fd, node): (Fd, u32),
        how: OpenFlags,
        inode: Option<u64>,
    ) -> Fit<State> {
        let call = Call::Open { path: path.to_owned(), fd, how };
        if !self.is_possible(&call) {
            return Fit::No;
        }
        let Some(Node::File(file)) = self.node(path) else {
            if !makes || inode.is_some_and(|inode| self.find(inode).is_some()) {
                return Fit::No;
            }
            let mut state = self.clone();
            state.names.insert(path.to_owned(), Node::File(id));
            let content = Shared::new(Content::default());
            state.files.insert(id, File { inode, content, new_on: Some(node) });
            state.open.insert(fd, Descriptor { file: id, made: true });
            return then(state);
        };
        let mut state = match inode.map_or(Fit::Same, |inode| self.name_inode(file, inode)) {
            Fit::No => return Fit::No,
            Fit::Same => self.clone(),
            Fit::Then(mut states) => states.remove(0),
        };
        state.open.insert(fd, Descriptor { file, made: false });
        // An open on another node forces the creator to commit the create.
        let is_others = state.files.get(&file).is_some_and(|file| file.new_on != Some(node));
        then(if is_others { state.settled(file) } else { state })
    }

    fn check_links(&self, file: FileId, attributes: &Attributes) -> Fit<State> {
        fits(attributes.links.is_none_or(|links| links == self.links(file)))
    }

    fn change_names(&self, act: &Act) -> Fit<State> {
        let call = match act.clone() {
            Act::Rename { from, to } => Call::Rename { from, to },
            Act::Unlink { path } => Call::Unlink { path },
            Act::MakeDir { path } => Call::MakeDir { path },
            Act::RemoveDir { path } => Call::RemoveDir { path },
            _ => return Fit::No,
        };
        if !self.is_possible(&call) {
            return Fit::No;
        }
        let mut state = self.clone();
        match &call {
            Call::Rename { from, to } => {
                if self.node(from) == self.node(to) && self.node(from) != Some(Node::Directory) || from == to
                {
                    // Two names of one file: nothing happens.
                    return then(state);
                }
                let moved: Vec<String> = state
                    .names
                    .keys()
                    .filter(|name| *name == from || is_below(name, from))
                    .cloned()
                    .collect();
                for name in moved {
                    if let Some(node) = state.names.remove(&name) {
                        state.names.insert(format!("{to}{}", &name[from.len()..]), node);
                    }
                }
            }
            Call::MakeDir { path } => {
                state.names.insert(path.clone(), Node::Directory);
            }
            Call::Unlink { path } | Call::RemoveDir { path } => {
                state.names.remove(path);
            }
            _ => {}
        }
        state.sweep();
        then(state)
    }

    /// The objects that a step reads or changes, including indirectly. Steps with disjoint sets commute.
    pub(super) fn touched<'a>(&self, act: &'a Act) -> Vec<Touched<'a>> {
        let mut touched = Vec::new();
        for path in act.paths() {
            touched.push(Touched::Path(path));
            touched.push(Touched::Path(parent(path)));
            match self.node(path) {
                Some(Node::File(file)) => touched.push(Touched::File(file)),
                Some(Node::Directory) if matches!(act, Act::Rename { .. }) => {
                    touched.push(Touched::Everything)
                }
                _ => {}
            }
        }
        touched.retain(|one| *one != Touched::Path(""));
        if let Act::Open { fd, .. } = act {
            touched.push(Touched::Descriptor(*fd));
        }
        if let Some(fd) = act.descriptor() {
            touched.push(Touched::Descriptor(fd));
            touched.extend(self.open.get(&fd).map(|descriptor| Touched::File(descriptor.file)));
        }
        match act {
            Act::Found(Attributes { inode, .. }) | Act::HasLength { inode, .. } => match self.find(*inode) {
                Some((file, _)) => touched.push(Touched::File(file)),
                None => touched.push(Touched::Everything),
            },
            Act::Snapshot { .. } | Act::Death => touched.push(Touched::Everything),
            _ => {}
        }
        touched
    }

    /// The result that the model expected for a step.
    pub(super) fn expected(&self, act: &Act) -> String {
        let content = |file: Option<(FileId, &File)>| match file {
            None => "no such file".to_owned(),
            Some((id, file)) => format!(
                "inode {}, {} links, {}",
                file.inode.map_or("?".into(), |inode| inode.to_string()),
                self.links(id),
                super::history::format_bytes(file.content.bytes())
            ),
        };
        let at = |path: &str| match self.node(path) {
            None => format!("{path:?} does not exist"),
            Some(Node::Directory) => format!("{path:?} is a directory"),
            Some(Node::File(id)) => format!("{path:?} is {}", content(self.files.get(&id).map(|f| (id, f)))),
        };
        match act {
            Act::Open { path, .. }
            | Act::ResolvesTo { path, .. }
            | Act::IsDirectory { path }
            | Act::CanList { path }
            | Act::Listed { path, .. }
            | Act::Unlink { path }
            | Act::MakeDir { path }
            | Act::RemoveDir { path } => at(path),
            Act::Rename { from, to } => format!("{}, {}", at(from), at(to)),
            Act::Snapshot { .. } => Vec::from_iter(self.names.keys().map(|path| at(path))).join("; "),
            Act::Link { fd, to } | Act::Copy { fd, to } => {
                format!("the file is {}, {}", content(self.opened(*fd)), at(to))
            }
            Act::Found(Attributes { inode, .. }) | Act::HasLength { inode, .. } => content(self.find(*inode)),
            Act::Refused { call, .. } => match self.errors(call).as_slice() {
                [] => "it succeeds".into(),
                errors => format!("{errors:?}"),
            },
            Act::Read { fd, at, got, .. } => {
                let bytes = self.opened(*fd).map_or(&[][..], |(_, file)| file.content.bytes());
                let there = bytes.get(*at as usize..).unwrap_or_default();
                let same = there.iter().zip(got).take_while(|(a, b)| a == b).count();
                let (from, format_bytes) = (at + same as u64, super::history::format_bytes);
                let there = &there[same..there.len().min(got.len())];
                format!("from byte {from}: {}, but got {}", format_bytes(there), format_bytes(&got[same..]))
            }
            act => act
                .descriptor()
                .map_or(String::new(), |fd| format!("fd {fd} is {}", content(self.opened(fd)))),
        }
    }
}

fn is_below(path: &str, directory: &str) -> bool {
    path.len() > directory.len() && path.starts_with(directory) && path.as_bytes()[directory.len()] == b'/'
}

fn then(state: State) -> Fit<State> {
    Fit::Then(vec![state])
}

fn fits(holds: bool) -> Fit<State> {
    if holds { Fit::Same } else { Fit::No }
}
