//! The contents of one file, including the bytes that a node's crash may still lose.
//!
//! A buffered write is visible to all nodes at once, and overlays the old bytes until it is durable. If its
//! writer crashes, each byte may be the new or the old one, and the length may be anywhere in between. The
//! first read settles the outcome.

use super::history::Fd;
use std::collections::BTreeMap;

/// The data that one non-durable write has overlaid.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Layer<T> {
    node: u32,
    fd: Fd,
    /// The writer has crashed, or got an error that its data may be lost.
    in_doubt: bool,
    beneath: T,
}

/// A selection of writes by their writer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Writers {
    /// The writes of this node.
    Node(u32),
    /// The writes through this descriptor.
    Descriptor(Fd),
    /// The writes of all live nodes.
    All,
}

impl Writers {
    fn covers<T>(self, layer: &Layer<T>) -> bool {
        match self {
            _ if layer.in_doubt => false,
            Writers::Node(node) => layer.node == node,
            Writers::Descriptor(fd) => layer.fd == fd,
            Writers::All => true,
        }
    }
}

/// How an observation fits a state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Fit<T> {
    /// It does not.
    No,
    /// It does, and changes nothing.
    Same,
    /// It does, and the state is one of these afterwards.
    Then(Vec<T>),
}

/// A file's content.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Content {
    bytes: Vec<u8>,
    /// Ranges that hold writes which are not durable, by their start; oldest layer first, all as long as the range.
    parts: BTreeMap<u64, Vec<Layer<Vec<u8>>>>,
    /// Writes that made the file longer and are not durable: the length before.
    lengths: Vec<Layer<u64>>,
}

/// The layers on top that are in doubt, newest first.
fn doubtful<T>(layers: &[Layer<T>]) -> impl Iterator<Item = &T> {
    layers.iter().rev().take_while(|layer| layer.in_doubt).map(|layer| &layer.beneath)
}

fn drop_doubtful<T>(layers: &mut Vec<Layer<T>>) {
    while layers.last().is_some_and(|layer| layer.in_doubt) {
        layers.pop();
    }
}

/// Discards the layers beneath the newest selected write, which is now durable. Returns whether there was
/// one.
fn settle<T>(layers: &mut Vec<Layer<T>>, writers: Writers) -> bool {
    let newest = layers.iter().rposition(|layer| writers.covers(layer));
    layers.drain(..newest.map_or(0, |newest| newest + 1));
    newest.is_some()
}

impl Content {
    pub(super) fn len(&self) -> u64 {
        self.bytes.len() as u64
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    fn shortest(&self) -> u64 {
        doubtful(&self.lengths).copied().min().unwrap_or(self.len()).min(self.len())
    }

    /// Splits the range that spans `at`, if there is one.
    fn split(&mut self, at: u64) {
        let Some((&start, layers)) = self.parts.range_mut(..at).next_back() else { return };
        let left = (at - start) as usize;
        if left >= layers[0].beneath.len() {
            return;
        }
        let right =
            layers.iter_mut().map(|l| Layer { beneath: l.beneath.split_off(left), ..l.clone() }).collect();
        self.parts.insert(at, right);
    }

    fn drop_parts(&mut self, from: u64, to: u64) {
        self.split(from);
        self.split(to);
        while let Some((&start, _)) = self.parts.range(from..to).next() {
            self.parts.remove(&start);
        }
    }

    /// Writes `data` at `at`. `writer` is set if the write is not durable. `in_doubt` means that it may be
    /// partial.
    pub(super) fn write(&mut self, at: u64, data: &[u8], writer: Option<(u32, Fd)>, in_doubt: bool) {
        if data.is_empty() {
            return;
        }
        let (before, end) = (self.len(), at + data.len() as u64);
        self.bytes.resize(before.max(end) as usize, 0);
        match writer {
            None => {
                self.drop_parts(at, end);
                self.reaches(end);
            }
            Some((node, fd)) => {
                self.cover(at, end, node, fd, in_doubt);
                if end > before {
                    self.lengths.push(Layer { node, fd, in_doubt, beneath: before });
                }
            }
        }
        self.bytes[at as usize..end as usize].copy_from_slice(data);
    }

    /// Zeroes a range, up to the end of the file. The other arguments are those of [`Content::write`].
    pub(super) fn punch(&mut self, at: u64, length: u64, who: Option<(u32, Fd)>, in_doubt: bool) {
        let end = (at + length).min(self.len());
        if at >= end {
            return;
        }
        match who {
            None => self.drop_parts(at, end),
            Some((node, fd)) => self.cover(at, end, node, fd, in_doubt),
        }
        self.bytes[at as usize..end as usize].fill(0);
    }

    /// Puts a layer over a range, with the bytes that are there now beneath.
    fn cover(&mut self, from: u64, to: u64, node: u32, fd: Fd, in_doubt: bool) {
        self.split(from);
        self.split(to);
        let mut at = from;
        while at < to {
            let next = self.parts.range(at..to).next().map_or(to, |(start, _)| *start);
            let end = if next > at { next } else { at + self.parts[&at][0].beneath.len() as u64 };
            let beneath = self.bytes[at as usize..end as usize].to_vec();
            self.parts.entry(at).or_default().push(Layer { node, fd, in_doubt, beneath });
            at = end;
        }
    }

    /// Gives the file this length, durably.
    pub(super) fn set_length(&mut self, length: u64) {
        self.drop_parts(length, u64::MAX);
        self.bytes.resize(length as usize, 0);
        self.lengths.clear();
    }

    /// These writes are durable now.
    pub(super) fn sync(&mut self, writers: Writers) {
        let mut durable_to = 0;
        self.parts.retain(|start, layers| {
            let end = start + layers[0].beneath.len() as u64;
            if settle(layers, writers) {
                durable_to = end;
            }
            !layers.is_empty()
        });
        settle(&mut self.lengths, writers);
        self.reaches(durable_to);
    }

    /// Records that the file has at least this length, whichever node crashes.
    fn reaches(&mut self, end: u64) {
        let max_length = self.len();
        self.lengths.iter_mut().for_each(|layer| layer.beneath = layer.beneath.max(end));
        self.lengths.retain(|layer| layer.beneath < max_length);
    }

    /// These writes may be lost from now on.
    pub(super) fn doubt(&mut self, writers: Writers) {
        for layer in self.parts.values_mut().flatten().filter(|layer| writers.covers(layer)) {
            layer.in_doubt = true;
        }
        for layer in self.lengths.iter_mut().filter(|layer| writers.covers(layer)) {
            layer.in_doubt = true;
        }
    }

    fn settle_length(&mut self, length: u64) {
        self.drop_parts(length, u64::MAX);
        self.bytes.truncate(length as usize);
        drop_doubtful(&mut self.lengths);
        self.lengths.retain(|layer| layer.beneath < length);
    }

    /// The file is not longer than this, and may be shorter.
    fn ends_by(&mut self, length: u64) {
        self.drop_parts(length, u64::MAX);
        self.bytes.truncate(length as usize);
        self.lengths.retain(|layer| layer.beneath < length);
    }

    /// Checks an observed length.
    pub(super) fn length_is(&self, length: u64) -> Fit<Content> {
        let shortest = self.shortest();
        if shortest == self.len() {
            return if length == shortest { Fit::Same } else { Fit::No };
        }
        if !(shortest..=self.len()).contains(&length) {
            return Fit::No;
        }
        let mut settled = self.clone();
        settled.settle_length(length);
        Fit::Then(vec![settled])
    }

    /// The possible contents for an operation that depends on the exact length.
    pub(super) fn with_known_end(&self) -> Vec<Content> {
        let shortest = self.shortest();
        let mut ends: Vec<u64> = doubtful(&self.lengths).copied().collect();
        ends.extend(self.parts.keys().copied());
        ends.push(self.len());
        ends.retain(|end| (shortest..=self.len()).contains(end));
        ends.sort_unstable();
        ends.dedup();
        let settled = |end| {
            let mut content = self.clone();
            content.settle_length(end);
            content
        };
        ends.into_iter().map(settled).collect()
    }

    /// Checks a read of `want` bytes at `at` that returned `got`.
    pub(super) fn read(&self, at: u64, want: u64, got: &[u8]) -> Fit<Content> {
        let end = at + got.len() as u64;
        let is_whole = got.len() as u64 == want;
        if end > self.len() && !got.is_empty() {
            return Fit::No;
        }
        // What this read says about the length, where that is in doubt.
        let shortest = self.shortest();
        let (mut known, mut floor, mut max_length) = (None, None, None);
        match (is_whole, got.is_empty()) {
            (true, _) if end > shortest => floor = Some(end),
            (true, _) => {}
            (false, false) if (shortest..=self.len()).contains(&end) => {
                known = (shortest < self.len()).then_some(end);
            }
            (false, true) if shortest <= at => max_length = (self.len() > at).then_some(at),
            _ => return Fit::No,
        }
        let now = self.bytes.get(at as usize..end as usize).unwrap_or_default();
        let in_doubt = |start: u64, layers: &[Layer<Vec<u8>>]| {
            start + layers[0].beneath.len() as u64 > at && layers.last().is_some_and(|l| l.in_doubt)
        };
        let is_settled = !self.parts.range(..end).any(|(start, layers)| in_doubt(*start, layers));
        if is_settled && now != got {
            return Fit::No;
        }
        if is_settled && (known, floor, max_length) == (None, None, None) {
            return Fit::Same;
        }
        let mut settled = self.clone();
        if let Some(length) = known {
            settled.settle_length(length);
        }
        if let Some(max_length) = max_length {
            settled.ends_by(max_length);
        }
        if let Some(floor) = floor {
            settled.reaches(floor);
        }
        if settled.settle_bytes(at, end, got) { Fit::Then(vec![settled]) } else { Fit::No }
    }

    /// Settles a range to the observed bytes. Returns whether they were possible.
    fn settle_bytes(&mut self, at: u64, end: u64, got: &[u8]) -> bool {
        if got.is_empty() {
            return true;
        }
        self.split(at);
        self.split(end);
        let mut possible: Vec<bool> =
            self.bytes[at as usize..end as usize].iter().zip(got).map(|(a, b)| a == b).collect();
        for (start, layers) in self.parts.range_mut(at..end) {
            let from = (start - at) as usize;
            for beneath in doubtful(layers) {
                for (nth, byte) in beneath.iter().enumerate() {
                    possible[from + nth] |= *byte == got[from + nth];
                }
            }
            drop_doubtful(layers);
        }
        self.parts.retain(|_, layers| !layers.is_empty());
        self.bytes[at as usize..end as usize].copy_from_slice(got);
        possible.into_iter().all(|p| p)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(parts: &[(u64, &[u8], u32)]) -> Content {
        let mut content = Content::default();
        for (at, data, node) in parts {
            content.write(*at, data, Some((*node, Fd::from(*node))), false);
        }
        content
    }

    #[test]
    fn a_living_writers_bytes_are_what_everybody_reads() {
        let content = written(&[(0, b"aaaa", 1), (2, b"bb", 2)]);
        assert_eq!(content.read(0, 9, b"aabb"), Fit::Same);
        assert_eq!(content.read(0, 4, b"aaaa"), Fit::No);
        assert_eq!(content.read(0, 9, b"aab"), Fit::No);
        assert_eq!((content.length_is(4), content.length_is(2)), (Fit::Same, Fit::No));
    }

    #[test]
    fn the_first_read_settles_a_crashed_writers_unsynced_data() {
        let mut content = written(&[(0, b"aaaa", 1)]);
        content.sync(Writers::Node(1));
        content.write(2, b"bbbb", Some((1, 1)), false);
        content.doubt(Writers::Node(1));
        assert_eq!(content.read(0, 2, b"aa"), Fit::Same);
        assert_eq!(content.read(0, 6, b"aaxbbb"), Fit::No);
        let Fit::Then(after) = content.read(0, 9, b"aaba") else { panic!() };
        assert_eq!(after[0].read(0, 9, b"aaba"), Fit::Same);
        assert_eq!(after[0].read(0, 9, b"aabbbb"), Fit::No);
        // A length below the synced one is wrong.
        assert_eq!(content.read(0, 9, b"aab"), Fit::No);
        assert_eq!(content.length_is(3), Fit::No);
        assert!(matches!(content.length_is(5), Fit::Then(_)));
    }

    #[test]
    fn an_empty_read_says_only_that_the_file_ends_before() {
        let mut content = written(&[(0, b"aaaa", 1)]);
        content.sync(Writers::Node(1));
        content.write(4, b"bbbbbb", Some((1, 1)), false);
        content.doubt(Writers::Node(1));
        let Fit::Then(after) = content.read(8, 2, b"") else { panic!() };
        assert!(matches!(after[0].length_is(4), Fit::Then(_)));
        assert!(matches!(after[0].length_is(8), Fit::Then(_)));
        assert_eq!(after[0].length_is(9), Fit::No);
    }

    #[test]
    fn a_hole_makes_no_file_longer() {
        let mut content = written(&[(0, b"aaaa", 1)]);
        content.punch(2, 50, None, false);
        assert_eq!(content.read(0, 9, b"aa\0\0"), Fit::Same);
        content.punch(9, 50, None, false);
        assert_eq!(content.length_is(4), Fit::Same);
    }

    #[test]
    fn synced_bytes_survive_another_nodes_crash() {
        let mut content = written(&[(0, b"aaaa", 1), (1, b"bb", 2)]);
        content.sync(Writers::Node(2));
        content.doubt(Writers::Node(1));
        assert_eq!(content.read(1, 2, b"bb"), Fit::Same);
        assert_eq!(content.read(1, 2, b"aa"), Fit::No);
        assert!(matches!(content.read(0, 9, b"\0bb"), Fit::Then(_)));
        assert_eq!(content.read(0, 9, b"ab"), Fit::No);
    }
}
