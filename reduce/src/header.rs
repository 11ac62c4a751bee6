//! The 64 bytes in front of every message between two ranks, and what an operation is called in
//! them. All fields are little-endian. Everything a receiver needs to tell "the message I wait
//! for" from "my peer does something else" is here, so that a difference becomes an error.

use crate::ReduceError;
use crate::dtype::{DType, redop_name};
use firefly_net::HEADER_BYTES;
use std::fmt;

const MAGIC: u32 = 0x3152_4646; // "FFR1"

/// What a message is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(crate) enum MessageKind {
    /// Part of a collective, sent without asking.
    Eager = 1,
    /// "Send me this part of the collective": its receiver has posted the memory.
    Clear = 2,
    /// Part of a collective, sent after [`MessageKind::Clear`].
    Data = 3,
    /// Point-to-point, sent without asking.
    EagerP2p = 4,
    /// Point-to-point: "I have `len` bytes for this tag".
    Offer = 5,
    /// Answer to an offer: a receive has matched it.
    ClearP2p = 6,
    /// Point-to-point payload after [`MessageKind::ClearP2p`].
    DataP2p = 7,
    /// Sign of life.
    Heartbeat = 8,
    /// The sender's group is broken; the payload says why.
    Failed = 9,
    /// The sender leaves in order and will send nothing more.
    Bye = 10,
    /// Everything up to the peer's [`MessageKind::Bye`] has arrived.
    ByeSeen = 11,
    /// "I wait for you in this operation": lets the peer notice a difference.
    Probe = 12,
    /// An eager point-to-point message has found its receive.
    Taken = 13,
    /// "My time is up: what do you wait for?" Who does not answer is stopped or cut off.
    Ask = 14,
    /// Answer to [`MessageKind::Ask`]; the payload has the ranks of point-to-point messages.
    Answer = 15,
    /// The sender is about to leave, and will begin no message any more.
    Ending = 16,
}

impl MessageKind {
    fn from_code(code: u8) -> Option<Self> {
        Some(match code {
            1 => Self::Eager,
            2 => Self::Clear,
            3 => Self::Data,
            4 => Self::EagerP2p,
            5 => Self::Offer,
            6 => Self::ClearP2p,
            7 => Self::DataP2p,
            8 => Self::Heartbeat,
            9 => Self::Failed,
            10 => Self::Bye,
            11 => Self::ByeSeen,
            12 => Self::Probe,
            13 => Self::Taken,
            14 => Self::Ask,
            15 => Self::Answer,
            16 => Self::Ending,
            _ => return None,
        })
    }
}

/// Which collective; numbers as in the C ABI.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(crate) enum OpKind {
    AllReduce = 0,
    Reduce = 1,
    Broadcast = 2,
    AllGather = 3,
    ReduceScatter = 4,
    AllToAll = 5,
    Gather = 6,
    Scatter = 7,
    // 8 to 10 are the point-to-point operations, which have no descriptor.
    Barrier = 11,
    /// The root's place holds the number of leaves.
    AllReduceLeaves = 12,
}

/// Added to the number of an operation whose tensors are on devices.
pub(crate) const ON_DEVICES: u8 = 1 << 7;

fn op_name(code: u8) -> &'static str {
    match code & !ON_DEVICES {
        0 => "allreduce",
        1 => "reduce",
        2 => "broadcast",
        3 => "all-gather",
        4 => "reduce-scatter",
        5 => "all-to-all",
        6 => "gather",
        7 => "scatter",
        8 => "send",
        9 => "receive",
        10 => "receive from any",
        11 => "barrier",
        12 => "allreduce of leaves",
        _ => "unknown operation",
    }
}

/// "No root" and "no reduction" in a [`Descriptor`].
pub(crate) const NO_ROOT: u32 = u32::MAX;
pub(crate) const NO_REDOP: u8 = u8::MAX;

/// The position of [`crate::SubmitOptions::layout`] in a device collective's [`Descriptor::division`].
pub(crate) const LAYOUT_SHIFT: u32 = 16;

/// What must be equal on all ranks at one place of the sequence.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Descriptor {
    pub(crate) op: u8,
    pub(crate) dtype: u8,
    pub(crate) redop: u8,
    pub(crate) root: u32,
    /// Elements; 0 where ranks may differ (all-to-all).
    pub(crate) count: u64,
    /// How `count` is divided into blocks, one per rank: [`division`]. Blocks on devices are equal, and this is their
    /// [`crate::DeviceSums`], staging slots and layout.
    pub(crate) division: u32,
}

/// One step of a digest.
fn mix(digest: u64, word: u64) -> u64 {
    let mixed = (digest ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed ^ mixed >> 32
}

/// 0 for equal blocks, else a digest of their sizes that is not 0.
pub(crate) fn division(sizes: impl Iterator<Item = usize> + Clone) -> u32 {
    let first = sizes.clone().next();
    if sizes.clone().all(|size| Some(size) == first) {
        return 0;
    }
    (sizes.fold(0, |digest, size| mix(digest, size as u64)) as u32).max(1)
}

impl Descriptor {
    /// The operation's name alone.
    pub(crate) fn name(&self) -> &'static str {
        op_name(self.op)
    }

    /// Of one rank's tensor; 0 where ranks may differ.
    pub(crate) fn bytes(&self) -> u64 {
        let each = DType::from_code(i32::from(self.dtype)).map_or(0, DType::size);
        self.count.saturating_mul(each as u64)
    }

    /// Goes on with a digest of operations by this one, issued as `sequence`.
    pub(crate) fn digest(&self, before: u64, sequence: u64) -> u64 {
        let kinds = u64::from(self.op) | u64::from(self.dtype) << 8 | u64::from(self.redop) << 16;
        let words = [sequence, kinds | u64::from(self.root) << 32, self.count, u64::from(self.division)];
        words.into_iter().fold(before, mix)
    }

    /// Compares both sides' operation at one place of the sequence: an error names both.
    pub(crate) fn compare(
        &self,
        sequence: u64,
        rank: u32,
        peer: u32,
        theirs: &Self,
    ) -> Result<(), ReduceError> {
        if self == theirs {
            return Ok(());
        }
        let rule = if *self == (Self { op: self.op, division: self.division, ..*theirs })
            && self.op ^ theirs.op == ON_DEVICES
        {
            "all ranks must pass tensors on devices, or all on the CPU"
        } else if *self == (Self { division: self.division, ..*theirs }) {
            match self.op & ON_DEVICES {
                0 => "all ranks must pass the same number of elements for the same rank's block",
                _ if (self.division ^ theirs.division) >> LAYOUT_SHIFT != 0 => {
                    "the tensors have different memory formats; use the same one on all ranks, or call .contiguous()"
                }
                _ => {
                    "all ranks must use the same release, FIREFLY_REDUCE_GPU_SUMS and FIREFLY_REDUCE_STREAMS"
                }
            }
        } else {
            "all ranks must issue the same collectives in the same order"
        };
        Err(ReduceError::Mismatch {
            detail: format!(
                "ranks disagree about operation {sequence}: rank {rank} issued {self}, rank {peer} issued {theirs}; \
                 {rule}"
            ),
        })
    }
}

impl fmt::Display for Descriptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(op_name(self.op))?;
        if self.redop != NO_REDOP {
            write!(f, " {}", redop_name(self.redop))?;
        }
        if self.op != OpKind::Barrier as u8 {
            match DType::from_code(i32::from(self.dtype)) {
                Some(dtype) => write!(f, " {dtype}")?,
                None => f.write_str(" unknown type")?,
            }
            if self.op != OpKind::AllToAll as u8 {
                write!(f, " x {}", self.count)?;
            }
            if self.division != 0 && self.op & ON_DEVICES == 0 {
                f.write_str(" in unequal blocks")?;
            }
            if self.op & ON_DEVICES != 0 {
                f.write_str(" on devices")?;
            }
        }
        if self.op == OpKind::AllReduceLeaves as u8 {
            write!(f, " over {} leaves", self.root)?;
        } else if self.root != NO_ROOT {
            write!(f, " root {}", self.root)?;
        }
        Ok(())
    }
}

/// One header, decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Header {
    pub(crate) kind: MessageKind,
    /// Which forming of which group: two never share a link, so a difference is a stray message.
    pub(crate) group: u32,
    /// Sequence number of the collective, or identifier of the send.
    pub(crate) sequence: u64,
    /// Which piece of a collective, or the tag.
    pub(crate) part: u32,
    pub(crate) descriptor: Descriptor,
    /// Payload bytes, announced (Offer, Clear) or following.
    pub(crate) len: u64,
    /// Bits of the sender's premultiplication factor; for Failed: error code and dead rank.
    pub(crate) extra: u64,
    /// CRC-32C of the payload, in groups that check payloads.
    pub(crate) checksum: Option<u32>,
}

impl Header {
    pub(crate) fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut out = [0u8; HEADER_BYTES];
        out[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        out[4] = self.kind as u8;
        out[5] = self.descriptor.op;
        out[6] = self.descriptor.dtype;
        out[7] = self.descriptor.redop;
        out[8..12].copy_from_slice(&self.group.to_le_bytes());
        out[12..16].copy_from_slice(&self.part.to_le_bytes());
        out[16..24].copy_from_slice(&self.sequence.to_le_bytes());
        out[24..32].copy_from_slice(&self.descriptor.count.to_le_bytes());
        out[32..40].copy_from_slice(&self.len.to_le_bytes());
        out[40..48].copy_from_slice(&self.extra.to_le_bytes());
        out[48..52].copy_from_slice(&self.descriptor.root.to_le_bytes());
        if let Some(checksum) = self.checksum {
            out[52..56].copy_from_slice(&checksum.to_le_bytes());
            out[56] = 1;
        }
        out[60..64].copy_from_slice(&self.descriptor.division.to_le_bytes());
        out
    }

    /// `None`: not one of ours, or of a version that this one does not know.
    pub(crate) fn decode(bytes: &[u8; HEADER_BYTES]) -> Option<Self> {
        let u32_at = |i: usize| u32::from_le_bytes([bytes[i], bytes[i + 1], bytes[i + 2], bytes[i + 3]]);
        let u64_at = |i: usize| u64::from(u32_at(i)) | u64::from(u32_at(i + 4)) << 32;
        if u32_at(0) != MAGIC {
            return None;
        }
        Some(Self {
            kind: MessageKind::from_code(bytes[4])?,
            group: u32_at(8),
            sequence: u64_at(16),
            part: u32_at(12),
            descriptor: Descriptor {
                op: bytes[5],
                dtype: bytes[6],
                redop: bytes[7],
                root: u32_at(48),
                count: u64_at(24),
                division: u32_at(60),
            },
            len: u64_at(32),
            extra: u64_at(40),
            checksum: (bytes[56] == 1).then(|| u32_at(52)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Header {
        Header {
            kind: MessageKind::Eager,
            group: 0x0102_0304,
            sequence: 7,
            part: 9,
            descriptor: Descriptor { op: 0, dtype: 11, redop: 0, root: NO_ROOT, count: 1000, division: 0 },
            len: 4000,
            extra: 0x3ff0_0000_0000_0000,
            checksum: None,
        }
    }

    #[test]
    fn golden_bytes() {
        let bytes = sample().encode();
        let hex: String = bytes.iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(
            hex,
            "4646523101000b0004030201090000000700000000000000e803000000000000\
             a00f000000000000000000000000f03fffffffff000000000000000000000000"
        );
        assert_eq!(Header::decode(&bytes), Some(sample()));
        let checked = Header { checksum: Some(0x0a0b_0c0d), ..sample() };
        assert_eq!(checked.encode()[52..57], [0x0d, 0x0c, 0x0b, 0x0a, 1]);
        assert_eq!(Header::decode(&checked.encode()), Some(checked));
    }

    #[test]
    fn strangers_are_not_decoded() {
        let mut bytes = sample().encode();
        bytes[4] = 99;
        assert_eq!(Header::decode(&bytes), None);
        assert_eq!(Header::decode(&[0; HEADER_BYTES]), None);
    }

    #[test]
    fn a_descriptor_reads_like_a_sentence() {
        assert_eq!(sample().descriptor.to_string(), "allreduce sum f32 x 1000");
        let on_devices = Descriptor { op: ON_DEVICES, ..sample().descriptor };
        assert_eq!(on_devices.to_string(), "allreduce sum f32 x 1000 on devices");
        let error = on_devices.compare(1, 0, 1, &sample().descriptor).unwrap_err().to_string();
        assert!(error.contains("or all on the CPU"), "{error}");
        let barrier = Descriptor { op: 11, dtype: 0, redop: NO_REDOP, count: 0, ..sample().descriptor };
        assert_eq!(barrier.to_string(), "barrier");
    }

    #[test]
    fn blocks_that_are_divided_differently_are_told_apart() {
        let of = |sizes: &[usize]| division(sizes.iter().copied());
        assert_eq!((of(&[]), of(&[7]), of(&[4, 4, 4])), (0, 0, 0));
        let (one, other) = (of(&[3, 5]), of(&[5, 3]));
        assert!(one != 0 && other != 0 && one != other);
        let issued = |division| Descriptor { op: OpKind::AllGather as u8, division, ..sample().descriptor };
        let error = issued(one).compare(3, 0, 1, &issued(0)).unwrap_err().to_string();
        assert!(error.contains("same number of elements for the same rank's block"), "{error}");
        assert_eq!(issued(one).compare(3, 0, 1, &issued(one)), Ok(()));
        let header = Header { descriptor: issued(one), ..sample() };
        assert_eq!(Header::decode(&header.encode()), Some(header));
    }
}
