//! Erasure coding: each data chunk is stored once, and parity chunks allow lost ones to be
//! reconstructed.
//!
//! A file's chunks are grouped into stripes according to a [`Scheme`], and each stripe gets parity
//! chunks. The chunks of a stripe are on different chains, each of which has one target on a
//! separate node. Erasure-coded data are immutable, so they are shared data ([`crate::shares`]): a
//! writer first copies the affected chunks.
//!
//! Byte b of parity chunk j is the sum of 2^(j·i) · (byte b of data chunk i) over the stripe, in
//! GF(256) with the polynomial x⁸+x⁴+x³+x²+1. With k data chunks and at most three parity chunks,
//! any k chunks of a stripe determine the rest. Parity chunk 0 is the XOR of the data. Short
//! chunks, and chunks past the end of the file, are padded with zeros.

use crate::layout::{MAX_CHAINS, MAX_CHUNK_BYTES, MIN_CHUNK_BYTES};
use crate::shares::{Data, Shares, Span, uncovered};
use firefly_types::{ChainId, DataId, Generation};
use rusty_erasure::{Matrix, coder};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// The generation that marks erasure-coded data. No file is truncated often enough to reach it.
pub const CODED: Generation = Generation(u32::MAX);

/// The extended attribute that holds a directory's [`Scheme`].
pub const CODING_XATTR: &str = "fs3.coding";

/// Limit on data chunks per stripe.
const MAX_DATA: u8 = 16;
/// Limit on parity chunks per stripe. With more, the matrix above is not always invertible.
const MAX_PARITY: u8 = 3;

/// The first index of parity chunks. Data chunks from this index on are not erasure-coded.
const FIRST_PARITY: u32 = 1 << 31;

/// The placement of erasure-coded data, by data id.
pub type Codings = BTreeMap<DataId, Arc<Coded>>;

/// Whether the data are erasure-coded.
pub fn is_coded((_, generation): Data) -> bool {
    generation == CODED
}

/// The numbers of data and parity chunks per stripe, written as `6+2`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Scheme {
    data: u8,
    parity: u8,
}

impl Scheme {
    /// `None` if the numbers are out of range.
    pub fn new(data: u32, parity: u32) -> Option<Self> {
        let (data, parity) = (u8::try_from(data).ok()?, u8::try_from(parity).ok()?);
        let is_valid = (2..=MAX_DATA).contains(&data) && (1..=MAX_PARITY).contains(&parity);
        is_valid.then_some(Self { data, parity })
    }

    /// Data chunks.
    pub fn data(self) -> u32 {
        self.data.into()
    }

    /// Parity chunks: the number of lost chunks that a stripe tolerates.
    pub fn parity(self) -> u32 {
        self.parity.into()
    }

    /// All chunks of a stripe.
    pub fn width(self) -> usize {
        usize::from(self.data + self.parity)
    }

    /// The coefficient of data chunk `nth` in the chunk at `position`. Parity chunks follow the
    /// data chunks.
    fn weight(self, position: usize, nth: usize) -> u8 {
        match position.checked_sub(self.data.into()) {
            None => (position == nth).into(),
            Some(parity) => (0..parity * nth).fold(1, |weight, _| double(weight)),
        }
    }

    /// The coefficients that combine the chunks at `from` into the chunk at `wanted`. `None` unless
    /// `from` has exactly as many distinct chunks as the stripe has data chunks.
    pub fn coefficients(self, wanted: usize, from: &[usize]) -> Option<Vec<u8>> {
        let data = usize::from(self.data);
        if from.len() != data {
            return None;
        }
        // One equation per data chunk, solved by Gauss-Jordan elimination.
        let positions = || from.iter().chain([&wanted]);
        let mut equations: Vec<Vec<u8>> =
            (0..data).map(|nth| positions().map(|position| self.weight(*position, nth)).collect()).collect();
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

    /// Computes the chunks at the positions `wanted` into `outputs`, which have equal lengths. `inputs` are other chunks
    /// with their positions, and count as padded with zeros. `None` as for [`Self::coefficients`].
    pub fn compute(
        self,
        inputs: &[(usize, &[u8])],
        wanted: &[usize],
        outputs: &mut [&mut [u8]],
    ) -> Option<()> {
        let (from, length) = (inputs.iter().map(|(at, _)| *at).collect::<Vec<_>>(), outputs.first()?.len());
        // The library expects an identity matrix above the rows that it computes.
        let mut rows: Vec<u8> =
            (0..from.len().pow(2)).map(|at| (at % (from.len() + 1) == 0).into()).collect();
        for position in wanted {
            rows.extend(self.coefficients(*position, &from)?);
        }
        let coder = coder(Matrix::from_bytes(from.len() + wanted.len(), from.len(), rows).ok()?).ok()?;
        let padded = inputs.iter().map(|(_, bytes)| match bytes.get(..length) {
            Some(bytes) => Cow::Borrowed(bytes),
            None => Cow::Owned([bytes, &vec![0; length - bytes.len()][..]].concat()),
        });
        let padded: Vec<Cow<'_, [u8]>> = padded.collect();
        coder.encode(&padded.iter().map(|bytes| &**bytes).collect::<Vec<_>>(), outputs).ok()
    }

    /// How many of these consecutive, stripe-aligned chunks use less space erasure-coded than with
    /// `replicas` replicas. Only the last stripe of a file may be partial.
    fn worthwhile(self, chunks: u64, replicas: u32) -> u64 {
        let (rest, replicas) = (chunks % u64::from(self.data), u64::from(replicas.max(2)));
        if rest + u64::from(self.parity) < rest * replicas { chunks } else { chunks - rest }
    }

    /// The next run of consecutive chunks to encode, up to the file's `last` chunk. `replicas` is
    /// the replication factor of the other chunks.
    pub fn next(self, shares: &Shares, last: u32, replicas: u32) -> Option<Span> {
        let data = u32::from(self.data);
        let coded = shares.iter().filter(|share| is_coded(share.data)).map(|share| share.span);
        uncovered((0, last.min(FIRST_PARITY - 1)), coded).into_iter().find_map(|(first, end)| {
            let first = first.checked_next_multiple_of(data).filter(|first| *first <= end)?;
            let (chunks, full) = (end - first + 1, (end - first + 1) / data * data);
            let chunks = if end == last { self.worthwhile(chunks.into(), replicas) as u32 } else { full };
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
                "invalid erasure coding scheme {text:?}: expected 2 to {MAX_DATA} data chunks and \
                 1 to {MAX_PARITY} parity chunks, such as 6+2"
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

/// The multiplicative inverse of a non-zero byte.
fn inverse(byte: u8) -> u8 {
    (0..253).fold(byte, |power, _| multiply(power, byte))
}

/// The placement of erasure-coded data. Valid by construction.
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
    /// Its chunk index.
    pub index: u32,
    /// The chain that stores it.
    pub chain: ChainId,
    /// Its length; 0: it is not stored, and counts as zeros.
    pub bytes: u32,
}

/// The chunks that one chain stores of some consecutive stripes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct StripeRun {
    /// The erasure-coded data.
    pub data: DataId,
    /// The chain.
    pub chain: ChainId,
    /// The first stripe.
    pub first: u32,
    /// The last stripe.
    pub last: u32,
}

impl Coded {
    /// Covers a file from the stripe-aligned chunk `first` up to the file offset `length`.
    /// Successive stripes rotate over groups of `chains`, each as wide as a stripe.
    pub fn new(
        scheme: Scheme,
        chunk_bytes: u32,
        first: u32,
        length: u64,
        chains: Vec<ChainId>,
    ) -> Option<Self> {
        let coded = Self { scheme, chunk_bytes, first, length, chains };
        let is_valid = (MIN_CHUNK_BYTES..=MAX_CHUNK_BYTES).contains(&chunk_bytes)
            && first.is_multiple_of(scheme.data())
            && length > u64::from(first) * u64::from(chunk_bytes)
            && length.div_ceil(chunk_bytes.into()) <= FIRST_PARITY.into()
            && !coded.chains.is_empty()
            && coded.chains.len() <= MAX_CHAINS
            && coded.chains.len().is_multiple_of(scheme.width());
        is_valid.then_some(coded)
    }

    /// Data and parity chunks of a stripe.
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// The size of a full chunk.
    pub fn chunk_bytes(&self) -> u32 {
        self.chunk_bytes
    }

    /// The first chunk of the file that is covered.
    pub fn first(&self) -> u32 {
        self.first
    }

    /// The file offset at which the data end.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// The file offsets that are covered.
    pub fn offsets(&self) -> std::ops::Range<u64> {
        u64::from(self.first) * u64::from(self.chunk_bytes)..self.length
    }

    /// All chains that may store its chunks.
    pub fn chains(&self) -> &[ChainId] {
        &self.chains
    }

    /// The numbers of all stripes: chunk 0 of the file would be in stripe 0.
    pub fn stripes(&self) -> std::ops::Range<u32> {
        let (data, chunks) = (self.scheme.data(), self.length.div_ceil(self.chunk_bytes.into()) as u32);
        self.first / data..chunks.div_ceil(data)
    }

    /// The stripe of a data chunk, and its position in the stripe.
    pub fn find(&self, index: u32) -> (u32, usize) {
        (index / self.scheme.data(), (index % self.scheme.data()) as usize)
    }

    /// The chunk at a position in a stripe.
    pub fn shard(&self, stripe: u32, position: usize) -> Shard {
        let (width, data) = (self.scheme.width(), self.scheme.data());
        let groups = self.chains.len() / width;
        let (group, rotation) = (stripe as usize % groups, stripe as usize / groups);
        let chain = self.chains[group * width + (position + rotation) % width];
        let bytes = |index: u64| {
            let begin = index * u64::from(self.chunk_bytes);
            self.length.saturating_sub(begin).min(self.chunk_bytes.into()) as u32
        };
        let begin = u64::from(stripe) * u64::from(data);
        match position.checked_sub(data as usize) {
            None => {
                let index = begin + position as u64;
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

    /// A stripe of one-byte chunks.
    fn stripe(scheme: Scheme, data: &[u8]) -> Vec<u8> {
        let inputs: Vec<(usize, &[u8])> = data.chunks(1).enumerate().collect();
        let byte = |position| {
            let mut sum = [0];
            scheme.compute(&inputs, &[position], &mut [&mut sum]).unwrap();
            sum[0]
        };
        (0..scheme.width()).map(byte).collect()
    }

    #[test]
    fn schemes_are_parsed_strictly() {
        assert_eq!((scheme("6+2").to_string(), scheme("6+2").width()), ("6+2".into(), 8));
        for wrong in ["", "6", "6+0", "1+1", "17+2", "6+4", "6 + 2", "+6+2", "six+2", "6+2+1", "-6+2"] {
            assert!(wrong.parse::<Scheme>().unwrap_err().contains("such as 6+2"), "{wrong:?}");
        }
    }

    /// Stored parity must stay readable.
    #[test]
    fn golden_parity() {
        assert_eq!(stripe(scheme("6+3"), &[1, 2, 4, 8, 16, 255])[6..], [0xe0, 0xde, 0x89]);
    }

    /// Any set of lost chunks as large as the parity count can be reconstructed.
    #[test]
    fn any_tolerated_loss_can_be_reconstructed() {
        for (data, parity) in
            [2, 3, 6, 8, 16].into_iter().flat_map(|data| [1, 2, 3].map(|parity| (data, parity)))
        {
            let scheme = Scheme::new(data, parity).unwrap();
            let bytes: Vec<u8> = (0..data).map(|nth| (nth * 37 + 11) as u8).collect();
            let whole = stripe(scheme, &bytes);
            for lost in (0..1_u32 << scheme.width()).filter(|lost| lost.count_ones() == parity) {
                let (lost, from): (Vec<usize>, Vec<usize>) =
                    (0..scheme.width()).partition(|position| lost & (1 << position) != 0);
                for wanted in lost {
                    let coefficients = scheme.coefficients(wanted, &from).expect("enough are left");
                    let parts = coefficients.iter().zip(&from);
                    let sum =
                        parts.fold(0, |sum, (factor, position)| sum ^ multiply(*factor, whole[*position]));
                    assert_eq!(sum, whole[wanted], "{scheme}: {wanted} from {from:?}");
                }
            }
            assert_eq!(scheme.coefficients(0, &vec![1; data as usize]), None, "one chunk is not several");
        }
    }

    #[test]
    fn vector_kernels_match_bytewise_arithmetic_with_short_inputs() {
        let (scheme, length) = (scheme("4+3"), 3 * 4096 + 5);
        let data =
            [length + 9, length, 100, 0].map(|len| (0..len).map(|n| (n * 7 + len) as u8).collect::<Vec<_>>());
        let inputs: Vec<(usize, &[u8])> = data.iter().map(Vec::as_slice).enumerate().collect();
        let mut parity = [(); 3].map(|()| vec![0x5a; length]);
        scheme.compute(&inputs, &[4, 5, 6], &mut parity.each_mut().map(Vec::as_mut_slice)).unwrap();
        for (position, bytes) in (4..).zip(parity) {
            let term = |at: usize, nth: usize| {
                multiply(scheme.weight(position, nth), *data[nth].get(at).unwrap_or(&0))
            };
            assert!(
                bytes.into_iter().eq((0..length).map(|at| (0..4).fold(0, |sum, nth| sum ^ term(at, nth))))
            );
        }
    }

    #[test]
    fn only_stripes_that_save_space_are_encoded_and_only_once() {
        let coded = |spans: &[Span]| {
            let share = |span: &Span| Share { span: *span, data: (DataId(1), CODED) };
            Shares::new(spans.iter().map(share).collect()).unwrap()
        };
        let next = |spans: &[Span], last, replicas| scheme("6+2").next(&coded(spans), last, replicas);
        assert_eq!(
            [0, 1, 2, 5, 6, 7, 8, 11].map(|last| next(&[], last, 2)),
            [None, None, Some((0, 2)), Some((0, 5)), Some((0, 5)), Some((0, 5)), Some((0, 8)), Some((0, 11)),]
        );
        // With three replicas, even two chunks are worth encoding.
        assert_eq!((next(&[], 1, 3), next(&[], 0, 3)), (Some((0, 1)), None));
        assert_eq!(next(&[(0, 11)], 11, 2), None);
        assert_eq!(next(&[(0, 8)], 20, 2), Some((12, 20)), "a file that has become longer");
        assert_eq!(next(&[(0, 5), (7, 11)], 11, 2), None, "one chunk was written since");
        assert_eq!(next(&[(0, 5), (18, 23)], 23, 2), Some((6, 17)));
        // Replicated shared data are encoded like a file's own.
        let plain = Shares::new(vec![Share { span: (0, 5), data: (DataId(1), Generation(0)) }]).unwrap();
        assert_eq!(scheme("6+2").next(&plain, 5, 2), Some((0, 5)));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// Each chunk of a stripe is on a different chain, each index is used once, and the lengths
        /// add up.
        #[test]
        fn chunks_of_a_stripe_are_on_distinct_chains(
            data in 2u32..=16, parity in 1u32..=3, groups in 1usize..4, from in 0u32..5, chunks in 1u64..100, end in 1u32..=4096,
        ) {
            let scheme = Scheme::new(data, parity).unwrap();
            let chains: Vec<ChainId> = (0..groups * scheme.width()).map(|n| ChainId(n as u32 + 1)).collect();
            let first = from * data;
            let length = (u64::from(first) + chunks - 1) * 4096 + u64::from(end);
            let coded = Coded::new(scheme, 4096, first, length, chains.clone()).unwrap();
            let (mut numbers, mut bytes) = (std::collections::BTreeSet::new(), 0);
            for stripe in coded.stripes() {
                let shards: Vec<Shard> = (0..scheme.width()).map(|position| coded.shard(stripe, position)).collect();
                let distinct: std::collections::BTreeSet<ChainId> = shards.iter().map(|shard| shard.chain).collect();
                prop_assert_eq!(distinct.len(), scheme.width());
                prop_assert!(shards[0].bytes > 0);
                for (position, shard) in shards.iter().enumerate().filter(|(_, shard)| shard.bytes > 0) {
                    prop_assert!(numbers.insert(shard.index));
                    if position < data as usize {
                        bytes += u64::from(shard.bytes);
                        prop_assert_eq!(coded.find(shard.index), (stripe, position));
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
