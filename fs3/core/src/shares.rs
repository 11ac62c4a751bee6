//! Copy-on-write sharing: the chunk ranges of a file that are stored under another data id.
//!
//! Shared data are immutable. A writer first copies the affected chunks into the file's own data.
//! All files that share data have the same layout, so chunk i is on the same chain for each.

use firefly_types::{DataId, Generation};

/// Limit on a file's extents, both shared and its own, because the inode record lists them. Beyond
/// it, writes also copy the chunks between extents.
pub const MAX_EXTENTS: usize = 256;

/// A data id and generation.
pub type Data = (DataId, Generation);

/// An inclusive range of chunk indices. A file may have 2^32 chunks.
pub type Span = (u32, u32);

/// A range of a file's chunks that is stored in shared data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Share {
    /// The chunks. They have the same indices in `data`.
    pub span: Span,
    /// The data that store them.
    pub data: Data,
}

/// A precondition on shared data for a change to a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Need {
    /// These chunks are copied into the file's own data.
    Copies(Span),
    /// These chunks are dropped and become holes.
    Holes(Span),
    /// The file has few enough extents to be cloned.
    Clone,
}

/// A range of chunks that a file stops sharing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Step {
    /// The chunks and their data.
    pub share: Share,
    /// They are copied into the file's own data first.
    pub copies: bool,
}

/// A file's shared extents, sorted. All other chunks are the file's own.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Shares(Vec<Share>);

/// The parts of `span` that none of `others` covers.
pub fn uncovered(span: Span, others: impl IntoIterator<Item = Span>) -> Vec<Span> {
    let mut left = vec![span];
    for (first, last) in others {
        let mut rest = Vec::with_capacity(left.len() + 1);
        for (from, to) in left {
            if last < from || to < first {
                rest.push((from, to));
                continue;
            }
            if from < first {
                rest.push((from, first - 1));
            }
            if last < to {
                rest.push((last + 1, to));
            }
        }
        left = rest;
    }
    left
}

impl Shares {
    /// Validates a stored or received list. `None`: it is unsorted, overlapping or too long.
    pub fn new(shares: Vec<Share>) -> Option<Self> {
        let in_order = shares.windows(2).all(|pair| pair[0].span.1 < pair[1].span.0);
        let is_valid = in_order && shares.iter().all(|share| share.span.0 <= share.span.1);
        (is_valid && shares.len() <= MAX_EXTENTS).then_some(Self(shares))
    }

    /// The shared extents, sorted.
    pub fn iter(&self) -> impl Iterator<Item = &Share> + Clone {
        self.0.iter()
    }

    /// Whether the file shares nothing.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The data that store the chunk; `None`: the file's own.
    pub fn find(&self, index: u32) -> Option<Data> {
        let nth = self.0.partition_point(|share| share.span.1 < index);
        self.0.get(nth).filter(|share| share.span.0 <= index).map(|share| share.data)
    }

    /// The last chunk of the extent, shared or own, that contains this one.
    pub fn end_of_part(&self, index: u32) -> u32 {
        let nth = self.0.partition_point(|share| share.span.1 < index);
        match self.0.get(nth) {
            Some(share) if share.span.0 <= index => share.span.1,
            Some(share) => share.span.0 - 1,
            None => u32::MAX,
        }
    }

    /// Whether one of these chunks is shared.
    pub fn touches(&self, (first, last): Span) -> bool {
        let nth = self.0.partition_point(|share| share.span.1 < first);
        self.0.get(nth).is_some_and(|share| share.span.0 <= last)
    }

    /// The list after the chunks in `span` are no longer shared.
    #[must_use]
    pub fn without(&self, span: Span) -> Self {
        let cut = |share: &Share| {
            let left = uncovered(share.span, [span]);
            left.into_iter().map(|span| Share { span, ..*share }).collect::<Vec<_>>()
        };
        Self(self.0.iter().flat_map(cut).collect())
    }

    /// The list after the file's own data `own` become shared, up to its `last` chunk. It stays
    /// within the limit if [`Need::Clone`] is met.
    #[must_use]
    pub fn with_all(&self, own: Data, last: u32) -> Self {
        let spans = self.0.iter().map(|share| share.span);
        let own = uncovered((0, last), spans).into_iter().map(|span| Share { span, data: own });
        let mut all: Vec<Share> = self.0.iter().copied().chain(own).collect();
        all.sort_unstable_by_key(|share| share.span.0);
        Self(all)
    }

    /// These extents, which must end before the span, followed by those of `others` within it.
    /// `None`: there are too many.
    #[must_use]
    pub fn followed_by(&self, others: &Self, (first, last): Span) -> Option<Self> {
        let mut all = self.0.clone();
        for share in &others.0 {
            let span = (share.span.0.max(first), share.span.1.min(last));
            if span.0 > span.1 {
                continue;
            }
            match all.last_mut() {
                Some(before) if before.data == share.data && before.span.1.checked_add(1) == Some(span.0) => {
                    before.span.1 = span.1;
                }
                _ => all.push(Share { span, ..*share }),
            }
        }
        Self::new(all)
    }

    /// The list after the span's chunks moved to `data`, except those that changed since `before`.
    /// `None`: there would be too many extents.
    #[must_use]
    pub fn moved(&self, before: &Self, (first, last): Span, data: Data) -> Option<Self> {
        let mut all = Vec::with_capacity(self.0.len() + 2);
        for share in &self.0 {
            let same = before.0.iter().filter(|other| other.data == share.data).map(|other| other.span);
            let both = |(from, to): Span| {
                let span = (from.max(share.span.0).max(first), to.min(share.span.1).min(last));
                (span.0 <= span.1).then_some(span)
            };
            let moved: Vec<Span> = same.filter_map(both).collect();
            let left = uncovered(share.span, moved.iter().copied());
            all.extend(left.into_iter().map(|span| Share { span, ..*share }));
            all.extend(moved.into_iter().map(|span| Share { span, data }));
        }
        all.sort_unstable_by_key(|share| share.span.0);
        Self::default().followed_by(&Self(all), (0, u32::MAX))
    }

    /// The extents in this list that are not in `others`.
    pub fn lacking_in(&self, others: &Self) -> Vec<Share> {
        let left = |share: &Share| {
            let same = others.0.iter().filter(|other| other.data == share.data).map(|other| other.span);
            uncovered(share.span, same).into_iter().map(|span| Share { span, ..*share }).collect::<Vec<_>>()
        };
        self.0.iter().flat_map(left).collect()
    }

    /// The number of extents, including the file's own. One always counts after the last share.
    fn parts(&self) -> usize {
        let mut next = 0;
        let mut parts = 1;
        for share in &self.0 {
            parts += 1 + usize::from(u64::from(share.span.0) > next);
            next = u64::from(share.span.1) + 1;
        }
        parts
    }

    /// The next step towards `need`, copying at most `max_chunks` chunks. `None`: it is met.
    ///
    /// If the file has too many extents, the smallest shared one that borders on an own extent is
    /// copied first.
    pub fn next(&self, need: Need, max_chunks: u32) -> Option<Step> {
        let max_chunks = max_chunks.max(1) - 1;
        let (wanted, longest, copies) = match need {
            Need::Copies(span) => (Some(span), max_chunks, true),
            Need::Holes(span) => (Some(span), u32::MAX, false),
            Need::Clone => (None, max_chunks, true),
        };
        let mut next = None;
        if let Some(wanted) = wanted {
            let nth = self.0.partition_point(|share| share.span.1 < wanted.0);
            let share = self.0.get(nth).filter(|share| share.span.0 <= wanted.1)?;
            let first = share.span.0.max(wanted.0);
            let last = share.span.1.min(wanted.1).min(first.saturating_add(longest));
            next = Some(Step { share: Share { span: (first, last), ..*share }, copies });
        }
        let parts = next.map_or_else(|| self.parts(), |next| self.without(next.share.span).parts());
        if parts <= MAX_EXTENTS {
            return next;
        }
        let is_own_before = |nth: usize| match nth.checked_sub(1) {
            Some(before) => self.0[before].span.1 + 1 < self.0[nth].span.0,
            None => self.0[nth].span.0 > 0,
        };
        let is_own_after =
            |nth: usize| self.0.get(nth + 1).is_none_or(|next| self.0[nth].span.1 + 1 < next.span.0);
        let candidates = (0..self.0.len()).filter(|nth| is_own_before(*nth) || is_own_after(*nth));
        let smallest = candidates.min_by_key(|nth| self.0[*nth].span.1 - self.0[*nth].span.0)?;
        let Share { span: (first, last), data } = self.0[smallest];
        // Copy from the side of the own extent, so that no new extent is created.
        let span = match is_own_before(smallest) {
            true => (first, last.min(first.saturating_add(max_chunks))),
            false => (first.max(last.saturating_sub(max_chunks)), last),
        };
        Some(Step { share: Share { span, data }, copies: true })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const CHUNKS: u32 = 2000;

    fn data(number: u64) -> Data {
        (DataId(number), Generation(0))
    }

    fn share(first: u32, last: u32, number: u64) -> Share {
        Share { span: (first, last), data: data(number) }
    }

    #[test]
    fn chunks_are_found_and_unshared() {
        let shares = Shares::new(vec![share(2, 5, 1), share(6, 6, 2), share(9, u32::MAX, 1)]).unwrap();
        let found = [0, 2, 5, 6, 7, 9, u32::MAX].map(|index| shares.find(index).map(|data| data.0.0));
        assert_eq!(found, [None, Some(1), Some(1), Some(2), None, Some(1), Some(1)]);
        assert_eq!([0, 3, 6, 7, 9].map(|index| shares.end_of_part(index)), [1, 5, 6, 8, u32::MAX]);
        assert_eq!(
            [(0, 1), (0, 2), (7, 8), (8, 20)].map(|span| shares.touches(span)),
            [false, true, false, true]
        );
        let less = shares.without((4, 9));
        assert_eq!(less.0, [share(2, 3, 1), share(10, u32::MAX, 1)]);
        assert_eq!(shares.lacking_in(&less), [share(4, 5, 1), share(6, 6, 2), share(9, 9, 1)]);
        assert_eq!(less.lacking_in(&shares), []);
        assert_eq!(less.without((0, u32::MAX)), Shares::default());
        // In two steps, as a long file is copied.
        let begin = Shares::default().followed_by(&shares, (0, 3)).unwrap();
        assert_eq!(begin.0, [share(2, 3, 1)]);
        assert_eq!(begin.followed_by(&shares, (4, u32::MAX)), Some(shares));
    }

    #[test]
    fn chunks_move_unless_they_were_written_meanwhile() {
        let before = Shares::new(vec![share(0, 9, 1), share(10, 19, 2), share(20, 29, 3)]).unwrap();
        // Chunks 3, 12 and 13 were written, and a clone then made them shared again.
        let now = before.without((3, 3)).without((12, 13)).with_all(data(4), 29);
        let moved = now.moved(&before, (0, 23), data(5)).unwrap();
        let wanted = [
            share(0, 2, 5),
            share(3, 3, 4),
            share(4, 11, 5),
            share(12, 13, 4),
            share(14, 23, 5),
            share(24, 29, 3),
        ];
        assert_eq!(moved.0, wanted);
        assert_eq!(Shares::default().moved(&before, (0, 23), data(5)), Some(Shares::default()));
    }

    #[test]
    fn invalid_share_lists_are_rejected() {
        assert!(Shares::new(vec![share(5, 4, 1)]).is_none());
        assert!(Shares::new(vec![share(1, 4, 1), share(4, 5, 1)]).is_none());
        assert!(Shares::new((0..=MAX_EXTENTS as u32).map(|n| share(n, n, 1)).collect()).is_none());
    }

    proptest! {
        // Few cases, because it takes long files and many steps to reach the extent limit.
        #![proptest_config(ProptestConfig::with_cases(24))]

        /// Interleaves writes, appends and clones. Each chunk must resolve to its newest copy, and
        /// a few copies must always make another clone fit the limit.
        #[test]
        fn written_chunks_become_the_files_own(
            steps in prop::collection::vec((0..CHUNKS, 0u32..3, 0u32..20), 1..800),
        ) {
            let (mut shares, mut own) = (Shares::default(), 1);
            let mut model = vec![0_u64; 500];
            for (first, more, dice) in steps {
                let end = model.len() as u32;
                let span = (first % end, (first % end + more).min(end - 1));
                let need = match dice {
                    0 => Need::Clone,
                    1..4 => {
                        model.push(0);
                        continue;
                    }
                    4 => Need::Holes(span),
                    _ => Need::Copies(span),
                };
                while let Some(Step { share, copies }) = shares.next(need, 8) {
                    let (first, last) = share.span;
                    let is_within = span.0 <= first && last <= span.1;
                    prop_assert!(if copies { last - first < 8 } else { is_within }, "{:?}", share);
                    for index in first..=last {
                        prop_assert_eq!(shares.find(index), Some(share.data));
                        model[index as usize] = 0;
                    }
                    shares = shares.without(share.span);
                }
                match need {
                    Need::Copies(span) | Need::Holes(span) => prop_assert!(!shares.touches(span)),
                    Need::Clone => {
                        shares = Shares::new(shares.with_all(data(own), end - 1).0).expect("a clone fits the limit");
                        model.iter_mut().filter(|at| **at == 0).for_each(|at| *at = own);
                        own += 1;
                    }
                }
                let found = (0..end).map(|index| shares.find(index).map_or(0, |data| data.0.0));
                prop_assert!(found.eq(model.iter().copied()));
            }
        }
    }
}
