//! A file system without caches, nodes or faults: what one step does to it, and whether what was seen fits.

use super::content::{Content, Fit, Whose};
use super::history::{Attributes, Call, Errno, Fd, How};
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
    /// Its number for programs, once anybody was told.
    inode: Option<u64>,
    content: Shared<Content>,
    /// This node has made it, and nothing has made that durable yet.
    new_on: Option<u32>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Descriptor {
    file: FileId,
    /// Its open has made the file.
    made: bool,
}

/// What a step looks at or changes, as things are now.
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

    /// Why a path's folder cannot hold it.
    fn no_folder(&self, path: &str) -> Option<Errno> {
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

    /// The file's name is there to stay.
    fn settled(mut self, file: FileId) -> State {
        if let Some(file) = self.files.get_mut(&file) {
            file.new_on = None;
        }
        self
    }

    /// All that can be left when the names of files that `node` has made are lost, or are not.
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

    /// The file gets this number, if it can.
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

    /// All reasons for which the call could be refused now.
    fn reasons(&self, call: &Call) -> Vec<Errno> {
        let mut reasons = Vec::new();
        let missing =
            |path: &str| self.no_folder(path).or_else(|| self.node(path).is_none().then_some(Errno::NOENT));
        let directory = |path: &str| (self.node(path) == Some(Node::Directory)).then_some(Errno::ISDIR);
        match call {
            Call::Open { path, how: How { create: false, .. }, .. }
            | Call::Truncate { path, .. }
            | Call::Unlink { path } => reasons.extend(missing(path).or_else(|| directory(path))),
            Call::Open { path, how, .. } => {
                reasons.extend(self.no_folder(path));
                match self.node(path) {
                    Some(_) if how.exclusive => reasons.push(Errno::EXIST),
                    _ => reasons.extend(directory(path)),
                }
            }
            Call::Stat { path } => reasons.extend(missing(path)),
            Call::List { path } | Call::RemoveDir { path } => {
                let is_folder = self.node(path) == Some(Node::Directory);
                reasons.extend(missing(path).or((!is_folder).then_some(Errno::NOTDIR)));
                if is_folder && matches!(call, Call::RemoveDir { .. }) && !self.is_empty(path) {
                    reasons.push(Errno::NOTEMPTY);
                }
            }
            Call::MakeDir { path } => {
                reasons.extend(self.no_folder(path));
                reasons.extend(self.node(path).map(|_| Errno::EXIST));
            }
            Call::Link { from, to } | Call::Clone { from, to } => {
                reasons.extend(missing(from));
                reasons.extend(self.no_folder(to));
                reasons.extend(self.node(to).map(|_| Errno::EXIST));
            }
            Call::Rename { from, to } => {
                reasons.extend(missing(from));
                reasons.extend(self.no_folder(to));
                if is_below(to, from) {
                    reasons.push(Errno::INVAL);
                }
                match (self.node(from), self.node(to)) {
                    (Some(Node::File(_)), Some(Node::Directory)) => reasons.push(Errno::ISDIR),
                    (Some(Node::Directory), Some(Node::File(_))) => reasons.push(Errno::NOTDIR),
                    (Some(Node::Directory), Some(Node::Directory)) if from != to && !self.is_empty(to) => {
                        reasons.push(Errno::NOTEMPTY);
                    }
                    _ => {}
                }
                if is_below(from, to) {
                    reasons.push(Errno::NOTEMPTY);
                }
            }
            _ => {}
        }
        reasons
    }

    fn is_possible(&self, call: &Call) -> bool {
        self.reasons(call).is_empty()
    }

    /// Whether the step can be taken now, and what is then: [`Fit::Same`] if it only looks, so that it takes nothing
    /// from anybody to take it now. `id` numbers a file that it makes.
    pub(super) fn take(&self, id: usize, step: &Step) -> Fit<State> {
        match &step.act {
            Act::Open { path, fd, how, inode, makes } => {
                self.open_file((id, *makes), path, (*fd, step.node), *how, *inode)
            }
            Act::Cut { fd, length, made_too } => {
                let Some(descriptor) = self.open.get(fd) else { return Fit::No };
                if descriptor.made && !made_too {
                    return Fit::Same;
                }
                then(self.changed(descriptor.file, |content| content.cut(*length)))
            }
            Act::Close { fd, keeps } => {
                let Some((file, _)) = self.opened(*fd) else { return Fit::No };
                let mut state = self.changed(file, |content| match keeps {
                    true => content.sync(Whose::Descriptor(*fd)),
                    false => content.doubt(Whose::Descriptor(*fd)),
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
                    if self.links(file) > 0 && self.no_folder(to).is_none() && self.node(to).is_none() =>
                {
                    let mut state = self.clone();
                    state.names.insert(to.clone(), Node::File(file));
                    then(state)
                }
                _ => Fit::No,
            },
            Act::Copy { fd, to } => match self.opened(*fd) {
                Some((_, file)) if self.no_folder(to).is_none() && self.node(to).is_none() => {
                    let mut content = (*file.content).clone();
                    // Whoever lives has sent all that it had.
                    content.sync(Whose::Everybody);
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
                // It goes as far as there is something, and so settles how far that is.
                self.write(file, known, true, step, |content, in_doubt| {
                    content.punch(*at, *length, who, in_doubt);
                })
            }
            Act::Sync { fd } => match self.opened(*fd) {
                Some((file, _)) => {
                    let synced = self.changed(file, |content| content.sync(Whose::Node(step.node)));
                    then(synced.settled(file))
                }
                None => Fit::No,
            },
            Act::Lost { fd } => match self.opened(*fd) {
                Some((file, _)) => then(self.changed(file, |content| content.doubt(Whose::Node(step.node)))),
                None => Fit::No,
            },
            Act::Leads { path, inode } => match self.node(path) {
                Some(Node::File(file)) => self.name_inode(file, *inode),
                _ => Fit::No,
            },
            Act::IsDirectory { path } | Act::CanList { path } => {
                fits(self.node(path) == Some(Node::Directory))
            }
            Act::Long { inode, length } => match self.find(*inode) {
                Some((id, file)) => self.seen(id, file.content.length_is(*length)),
                None => Fit::Same,
            },
            Act::Found(attributes) => match self.find(attributes.inode) {
                Some((file, _)) => self.look_at(file, attributes),
                // Removed since it was found.
                None => fits(attributes.links == Some(0)),
            },
            Act::StatOpen { fd, attributes } => {
                let Some((file, _)) = self.opened(*fd) else { return Fit::No };
                match self.name_inode(file, attributes.inode) {
                    Fit::Same => self.look_at(file, attributes),
                    Fit::Then(states) => match states[0].look_at(file, attributes) {
                        Fit::Same => Fit::Then(states),
                        other => other,
                    },
                    Fit::No => Fit::No,
                }
            }
            Act::Listed { path, is_there } => fits(self.node(path).is_some() == *is_there),
            Act::Refused { call, errno } => {
                fits(!errno.is_about_names() || self.reasons(call).contains(errno))
            }
            Act::Death => {
                let mut state = self.clone();
                for file in state.files.values_mut() {
                    let mut content = (*file.content).clone();
                    content.doubt(Whose::Node(step.node));
                    file.content = Shared::new(content);
                }
                Fit::Then(state.without_new(step.node))
            }
            act => self.change_names(act),
        }
    }

    /// `needs_end`: what the write does depends on where the file ends.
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
        // Without an answer, a part may be written, or all: its own node sees it then until that dies.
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
        how: How,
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
        // Whoever else opens it has had its maker make it durable.
        let is_others = state.files.get(&file).is_some_and(|file| file.new_on != Some(node));
        then(if is_others { state.settled(file) } else { state })
    }

    fn look_at(&self, file: FileId, attributes: &Attributes) -> Fit<State> {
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

    /// What the step looks at or changes, with what it changes for others. Steps that touch nothing in common can
    /// change places.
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
            Act::Found(Attributes { inode, .. }) | Act::Long { inode, .. } => match self.find(*inode) {
                Some((file, _)) => touched.push(Touched::File(file)),
                None => touched.push(Touched::Everything),
            },
            Act::Death => touched.push(Touched::Everything),
            _ => {}
        }
        touched
    }

    /// What the model would have answered in place of what a step was told.
    pub(super) fn instead(&self, act: &Act) -> String {
        let content = |file: Option<(FileId, &File)>| match file {
            None => "no such file".to_owned(),
            Some((id, file)) => format!(
                "inode {}, {} links, {}",
                file.inode.map_or("?".into(), |inode| inode.to_string()),
                self.links(id),
                super::history::shown(file.content.bytes())
            ),
        };
        let at = |path: &str| match self.node(path) {
            None => format!("{path:?} does not exist"),
            Some(Node::Directory) => format!("{path:?} is a directory"),
            Some(Node::File(id)) => format!("{path:?} is {}", content(self.files.get(&id).map(|f| (id, f)))),
        };
        match act {
            Act::Open { path, .. }
            | Act::Leads { path, .. }
            | Act::IsDirectory { path }
            | Act::CanList { path }
            | Act::Listed { path, .. }
            | Act::Unlink { path }
            | Act::MakeDir { path }
            | Act::RemoveDir { path } => at(path),
            Act::Rename { from, to } => format!("{}, {}", at(from), at(to)),
            Act::Link { fd, to } | Act::Copy { fd, to } => {
                format!("the file is {}, {}", content(self.opened(*fd)), at(to))
            }
            Act::Found(Attributes { inode, .. }) | Act::Long { inode, .. } => content(self.find(*inode)),
            Act::Refused { call, .. } => match self.reasons(call).as_slice() {
                [] => "it succeeds".into(),
                reasons => format!("{reasons:?}"),
            },
            Act::Read { fd, at, got, .. } => {
                let bytes = self.opened(*fd).map_or(&[][..], |(_, file)| file.content.bytes());
                let there = bytes.get(*at as usize..).unwrap_or_default();
                let same = there.iter().zip(got).take_while(|(a, b)| a == b).count();
                let (from, shown) = (at + same as u64, super::history::shown);
                let there = &there[same..there.len().min(got.len())];
                format!("from byte {from}: {}, but got {}", shown(there), shown(&got[same..]))
            }
            act => act
                .descriptor()
                .map_or(String::new(), |fd| format!("fd {fd} is {}", content(self.opened(fd)))),
        }
    }
}

fn is_below(path: &str, folder: &str) -> bool {
    path.len() > folder.len() && path.starts_with(folder) && path.as_bytes()[folder.len()] == b'/'
}

fn then(state: State) -> Fit<State> {
    Fit::Then(vec![state])
}

fn fits(is_so: bool) -> Fit<State> {
    if is_so { Fit::Same } else { Fit::No }
}
