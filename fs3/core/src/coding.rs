//! Erasure coding: data of which each chunk is stored once, with parity chunks from which lost ones are computed.
//!
//! The chunks of a file are cut into stripes of as many as its [`Scheme`] says, and each stripe gets parity chunks. All chunks of
//! a stripe lie on different chains, and each of those chains has one target, on a node of its own. Nobody changes such data, so
//! they are shared data ([`crate::shares`]): who writes to the file gets copies of the chunks in question first.
//!
//! Byte b of parity chunk j is the sum of 2^(j·i) · (byte b of data chunk i) over the stripe, in the field of 256 elements with
//! the polynomial x⁸+x⁴+x³+x²+1. With three parity chunks at most, any as many chunks of a stripe as it has data chunks give all
//! others; chunk 0 of the parity is the exclusive or of the data. Chunks that end early, or are behind the end of the file, count as
//! zeros there.

use crate::layout::{MAX_CHAINS, MAX_CHUNK_BYTES, MIN_CHUNK_BYTES};
use crate::shares::{Data, Shares, Span, uncovered};
use firefly_types::{ChainId, DataId, Generation};
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// The generation of all coded data, by which they are known: no file is cut so often.
pub const CODED: Generation = Generation(u32::MAX);

/// Data chunks of a stripe at most.
const MOST_DATA: u8 = 16;
/// Parity chunks of a stripe at most: the sums above would not do for more.
const MOST_PARITY: u8 = 3;

/// Numbers of parity chunks begin here. Files with more data chunks are not coded.
const FIRST_PARITY: u32 = 1 << 31;

/// Bytes that are added up at a time: they stay in the processor's first cache.
const BLOCK: usize = 4096;

/// Coded data, by their numbers.
pub type Codings = BTreeMap<DataId, Arc<Coded>>;

/// Whether data are coded.
pub fn is_coded((_, generation): Data) -> bool {
    generation == CODED
}

/// How many data and parity chunks a stripe has: as text `6+2`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Scheme {
    data: u8,
    parity: u8,
}

impl Scheme {
    /// `None` if that is not possible.
    pub fn new(data: u32, parity: u32) -> Option<Self> {
        let (data, parity) = (u8::try_from(data).ok()?, u8::try_from(parity).ok()?);
        let is_possible = (2..=MOST_DATA).contains(&data) && (1..=MOST_PARITY).contains(&parity);
        is_possible.then_some(Self { data, parity })
    }

    /// Data chunks.
    pub fn data(self) -> u32 {
        self.data.into()
    }

    /// Parity chunks: so many chunks of a stripe may be lost.
    pub fn parity(self) -> u32 {
        self.parity.into()
    }

    /// All chunks of a stripe.
    pub fn width(self) -> usize {
        usize::from(self.data + self.parity)
    }

    /// How data chunk `nth` counts in the chunk at `place`; the parity chunks stand behind the data.
    fn weight(self, place: usize, nth: usize) -> u8 {
        match place.checked_sub(self.data.into()) {
            None => (place == nth).into(),
            Some(parity) => (0..parity * nth).fold(1, |weight, _| double(weight)),
        }
    }

    /// What each of the chunks at `from` is to be multiplied with so that their sum is the one at `wanted`. `None`: they do not
    /// suffice. As many are needed as there are data chunks.
    pub fn recipe(self, wanted: usize, from: &[usize]) -> Option<Vec<u8>> {
        let data = usize::from(self.data);
        if from.len() != data {
            return None;
        }
        // An equation for each data chunk, solved after Gauss and Jordan.
        let places = || from.iter().chain([&wanted]);
        let mut equations: Vec<Vec<u8>> =
            (0..data).map(|nth| places().map(|place| self.weight(*place, nth)).collect()).collect();
        for column in 0..data {
            let found = (column..data).find(|row| equations[*row][column] != 0)?;
            equations.swap(column, found);
            let by = inverse(equations[column][column]);
            equations[column].iter_mut().for_each(|factor| *factor = multiply(*factor, by));
            let solved = equations[column].clone();
            for (_, equation) in equations.iter_mut().enumerate().filter(|(row, _)| *row != column) {
                let by = equation[column];
                equation.iter_mut().zip(&solved).for_each(|(factor, other)| *factor ^= multiply(*other, by));
            }
        }
        Some(equations.iter().map(|equation| equation[data]).collect())
    }

    /// Of so many chunks, which all lie together and begin with a stripe, how many take less room when they are coded than as
    /// `copies`. Only the end of a file may be a stripe that is not full.
    fn worthwhile(self, chunks: u64, copies: u32) -> u64 {
        let (rest, copies) = (chunks % u64::from(self.data), u64::from(copies.max(2)));
        if rest + u64::from(self.parity) < rest * copies { chunks } else { chunks - rest }
    }

    /// The first chunks of a file, up to its `last`, that lie next to each other and are to be coded. `copies`: how many there are
    /// of other chunks.
    pub fn next(self, shares: &Shares, last: u32, copies: u32) -> Option<Span> {
        let data = u32::from(self.data);
        let coded = shares.iter().filter(|share| is_coded(share.data)).map(|share| share.span);
        uncovered((0, last.min(FIRST_PARITY - 1)), coded).into_iter().find_map(|(first, end)| {
            let first = first.checked_next_multiple_of(data).filter(|first| *first <= end)?;
            let (chunks, full) = (end - first + 1, (end - first + 1) / data * data);
            let chunks = if end == last { self.worthwhile(chunks.into(), copies) as u32 } else { full };
            (chunks > 0).then(|| (first, first + (chunks - 1)))
        })
    }
}

impl fmt::Display for Scheme {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data, self.parity)
    }
}

impl FromStr for Scheme {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let scheme = text.split_once('+').and_then(|(data, parity)| {
            let number = |text: &str| text.bytes().all(|b| b.is_ascii_digit()).then(|| text.parse().ok())?;
            Self::new(number(data)?, number(parity)?)
        });
        scheme.ok_or_else(|| {
            format!(
                "invalid erasure coding scheme {text:?}: expected 2 to {MOST_DATA} data chunks and \
                 1 to {MOST_PARITY} parity chunks, such as 6+2"
            )
        })
    }
}

fn double(byte: u8) -> u8 {
    (byte << 1) ^ if byte & 0x80 == 0 { 0 } else { 0x1d }
}

fn multiply(mut a: u8, mut b: u8) -> u8 {
    let mut product = 0;
    while b != 0 {
        product ^= if b & 1 == 0 { 0 } else { a };
        (a, b) = (double(a), b >> 1);
    }
    product
}

/// Of anything but 0.
fn inverse(byte: u8) -> u8 {
    (0..253).fold(byte, |power, _| multiply(power, byte))
}

/// Adds `factor` · `bytes` to `sum`, which is at least as long.
pub fn add(sum: &mut [u8], factor: u8, bytes: &[u8]) {
    let mut doubled = [0; BLOCK];
    for (sum, bytes) in sum.chunks_mut(BLOCK).zip(bytes.chunks(BLOCK)) {
        let add =
            |sum: &mut [u8], bytes: &[u8]| sum.iter_mut().zip(bytes).for_each(|(sum, byte)| *sum ^= byte);
        if factor == 1 {
            add(sum, bytes);
            continue;
        }
        let doubled = &mut doubled[..bytes.len()];
        doubled.copy_from_slice(bytes);
        let mut left = factor;
        while left != 0 {
            if left & 1 != 0 {
                add(sum, doubled);
            }
            left >>= 1;
            if left != 0 {
                doubled.iter_mut().for_each(|byte| *byte = double(*byte));
            }
        }
    }
}

/// Where coded data lie. Valid by construction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Coded {
    scheme: Scheme,
    chunk_bytes: u32,
    first: u32,
    length: u64,
    chains: Vec<ChainId>,
}

/// A chunk of a stripe.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Shard {
    /// Its number in the data.
    pub index: u32,
    /// Where it lies.
    pub chain: ChainId,
    /// Its length; 0: it is not stored, and counts as zeros.
    pub bytes: u32,
}

impl Coded {
    /// The data of a file from chunk `first` on, with which a stripe begins, up to `length`, counted from the file's begin. Each
    /// stripe lies on as many of `chains` as it has chunks, one stripe after the other.
    pub fn new(
        scheme: Scheme,
        chunk_bytes: u32,
        first: u32,
        length: u64,
        chains: Vec<ChainId>,
    ) -> Option<Self> {
        let coded = Self { scheme, chunk_bytes, first, length, chains };
        let is_possible = (MIN_CHUNK_BYTES..=MAX_CHUNK_BYTES).contains(&chunk_bytes)
            && first.is_multiple_of(scheme.data())
            && length > u64::from(first) * u64::from(chunk_bytes)
            && length.div_ceil(chunk_bytes.into()) <= FIRST_PARITY.into()
            && !coded.chains.is_empty()
            && coded.chains.len() <= MAX_CHAINS
            && coded.chains.len().is_multiple_of(scheme.width());
        is_possible.then_some(coded)
    }

    /// Data and parity chunks of a stripe.
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// Bytes in a whole chunk.
    pub fn chunk_bytes(&self) -> u32 {
        self.chunk_bytes
    }

    /// The first chunk of the file that lies here.
    pub fn first(&self) -> u32 {
        self.first
    }

    /// Where the data end in the file.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// All chains that may have chunks of it.
    pub fn chains(&self) -> &[ChainId] {
        &self.chains
    }

    /// The numbers of all stripes: chunk 0 of the file would be in stripe 0.
    pub fn stripes(&self) -> std::ops::Range<u32> {
        let (data, chunks) = (self.scheme.data(), self.length.div_ceil(self.chunk_bytes.into()) as u32);
        self.first / data..chunks.div_ceil(data)
    }

    /// In which stripe a data chunk lies, and at which place.
    pub fn find(&self, index: u32) -> (u32, usize) {
        (index / self.scheme.data(), (index % self.scheme.data()) as usize)
    }

    /// The chunk at a place of a stripe.
    pub fn shard(&self, stripe: u32, place: usize) -> Shard {
        let (width, data) = (self.scheme.width(), self.scheme.data());
        let groups = self.chains.len() / width;
        let (group, turn) = (stripe as usize % groups, stripe as usize / groups);
        let chain = self.chains[group * width + (place + turn) % width];
        let bytes = |index: u64| {
            let begin = index * u64::from(self.chunk_bytes);
            self.length.saturating_sub(begin).min(self.chunk_bytes.into()) as u32
        };
        let begin = u64::from(stripe) * u64::from(data);
        match place.checked_sub(data as usize) {
            None => {
                let index = begin + place as u64;
                Shard { index: index as u32, chain, bytes: bytes(index) }
            }
            // As long as the longest chunk of the stripe.
            Some(parity) => {
                let index = FIRST_PARITY + stripe * self.scheme.parity() + parity as u32;
                Shard { index, chain, bytes: bytes(begin) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shares::Share;
    use proptest::prelude::*;

    fn scheme(text: &str) -> Scheme {
        text.parse().unwrap()
    }

    /// A stripe of one byte each.
    fn stripe(scheme: Scheme, data: &[u8]) -> Vec<u8> {
        let from: Vec<usize> = (0..data.len()).collect();
        let byte = |place| {
            let mut sum = [0];
            for (factor, byte) in scheme.recipe(place, &from).unwrap().into_iter().zip(data) {
                add(&mut sum, factor, &[*byte]);
            }
            sum[0]
        };
        (0..scheme.width()).map(byte).collect()
    }

    #[test]
    fn schemes_are_read_as_people_write_them() {
        assert_eq!((scheme("6+2").to_string(), scheme("6+2").width()), ("6+2".into(), 8));
        for wrong in ["", "6", "6+0", "1+1", "17+2", "6+4", "6 + 2", "+6+2", "six+2", "6+2+1", "-6+2"] {
            assert!(wrong.parse::<Scheme>().unwrap_err().contains("such as 6+2"), "{wrong:?}");
        }
    }

    /// What is stored must stay readable.
    #[test]
    fn golden_parity() {
        assert_eq!(stripe(scheme("6+3"), &[1, 2, 4, 8, 16, 255])[6..], [0xe0, 0xde, 0x89]);
    }

    /// Whichever chunks are lost, as many as there are parity chunks, the others give them.
    #[test]
    fn whatever_is_lost_is_found_again() {
        for (data, parity) in
            [2, 3, 6, 8, 16].into_iter().flat_map(|data| [1, 2, 3].map(|parity| (data, parity)))
        {
            let scheme = Scheme::new(data, parity).unwrap();
            let bytes: Vec<u8> = (0..data).map(|nth| (nth * 37 + 11) as u8).collect();
            let whole = stripe(scheme, &bytes);
            for lost in (0..1_u32 << scheme.width()).filter(|lost| lost.count_ones() == parity) {
                let (lost, from): (Vec<usize>, Vec<usize>) =
                    (0..scheme.width()).partition(|place| lost & (1 << place) != 0);
                for wanted in lost {
                    let recipe = scheme.recipe(wanted, &from).expect("enough are left");
                    let parts = recipe.iter().zip(&from);
                    let sum = parts.fold(0, |sum, (factor, place)| sum ^ multiply(*factor, whole[*place]));
                    assert_eq!(sum, whole[wanted], "{scheme}: {wanted} from {from:?}");
                }
            }
            assert_eq!(scheme.recipe(0, &vec![1; data as usize]), None, "one chunk is not several");
        }
    }

    #[test]
    fn long_stretches_are_added_as_single_bytes_are() {
        let bytes: Vec<u8> = (0..3 * BLOCK + 5).map(|n| (n * 7) as u8).collect();
        for factor in [0, 1, 2, 29, 255] {
            let mut sum = vec![0x5a; bytes.len() + 3];
            add(&mut sum, factor, &bytes);
            let wanted = bytes.iter().map(|byte| 0x5a ^ multiply(*byte, factor)).chain([0x5a; 3]);
            assert!(sum.iter().copied().eq(wanted), "factor {factor}");
        }
    }

    #[test]
    fn stripes_that_save_room_are_coded_and_each_chunk_once() {
        let coded = |spans: &[Span]| {
            let share = |span: &Span| Share { span: *span, data: (DataId(1), CODED) };
            Shares::new(spans.iter().map(share).collect()).unwrap()
        };
        let next = |spans: &[Span], last, copies| scheme("6+2").next(&coded(spans), last, copies);
        assert_eq!(
            [0, 1, 2, 5, 6, 7, 8, 11].map(|last| next(&[], last, 2)),
            [None, None, Some((0, 2)), Some((0, 5)), Some((0, 5)), Some((0, 5)), Some((0, 8)), Some((0, 11)),]
        );
        // Of three copies even two chunks are worth it.
        assert_eq!((next(&[], 1, 3), next(&[], 0, 3)), (Some((0, 1)), None));
        assert_eq!(next(&[(0, 11)], 11, 2), None);
        assert_eq!(next(&[(0, 8)], 20, 2), Some((12, 20)), "a file that has become longer");
        assert_eq!(next(&[(0, 5), (7, 11)], 11, 2), None, "one chunk was written since");
        assert_eq!(next(&[(0, 5), (18, 23)], 23, 2), Some((6, 17)));
        // Data that are shared as they are, are coded like a file's own.
        let plain = Shares::new(vec![Share { span: (0, 5), data: (DataId(1), Generation(0)) }]).unwrap();
        assert_eq!(scheme("6+2").next(&plain, 5, 2), Some((0, 5)));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// Every chunk of a stripe lies on a chain of its own, every number is used once, and lengths add up.
        #[test]
        fn chunks_of_a_stripe_lie_apart(
            data in 2u32..=16, parity in 1u32..=3, groups in 1usize..4, from in 0u32..5, chunks in 1u64..100, end in 1u32..=4096,
        ) {
            let scheme = Scheme::new(data, parity).unwrap();
            let chains: Vec<ChainId> = (0..groups * scheme.width()).map(|n| ChainId(n as u32 + 1)).collect();
            let first = from * data;
            let length = (u64::from(first) + chunks - 1) * 4096 + u64::from(end);
            let coded = Coded::new(scheme, 4096, first, length, chains.clone()).unwrap();
            let (mut numbers, mut bytes) = (std::collections::BTreeSet::new(), 0);
            for stripe in coded.stripes() {
                let shards: Vec<Shard> = (0..scheme.width()).map(|place| coded.shard(stripe, place)).collect();
                let apart: std::collections::BTreeSet<ChainId> = shards.iter().map(|shard| shard.chain).collect();
                prop_assert_eq!(apart.len(), scheme.width());
                prop_assert!(shards[0].bytes > 0);
                for (place, shard) in shards.iter().enumerate().filter(|(_, shard)| shard.bytes > 0) {
                    prop_assert!(numbers.insert(shard.index));
                    if place < data as usize {
                        bytes += u64::from(shard.bytes);
                        prop_assert_eq!(coded.find(shard.index), (stripe, place));
                    } else {
                        prop_assert_eq!(shard.bytes, shards[0].bytes);
                    }
                }
            }
            prop_assert_eq!(bytes, length - u64::from(first) * 4096);
            prop_assert!(Coded::new(scheme, 4096, first + 1, length, chains.clone()).is_none());
            prop_assert!(Coded::new(scheme, 4096, first, length, chains[1..].to_vec()).is_none());
        }
    }
}
