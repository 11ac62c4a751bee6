//! The encoding of messages between members. `docs/formats.md`, section "store group", is the specification.

use crate::machine::Position;
use crate::members::{MAX_ADDRESS_BYTES, Members};
use crate::record::{put_bytes, take, take_bytes, take_u32, take_u64};
use crate::snapshot::SnapshotHead;
use crate::txn::Pairs;
use crate::window::Window;
use crate::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use protobuf::Message as _;
use raft::eraftpb::Message;

const VERSION: u8 = 1;
const MESSAGE: u8 = 1;
const HEAD: u8 = 2;
const PAIRS: u8 = 3;

/// Bytes of pairs after which a piece of a snapshot is sent.
pub(crate) const PIECE_BYTES: usize = 1 << 20;
/// Longest list of members or window in a snapshot's head; a longer one is damage.
const MAX_HEAD_BYTES: usize = 64 << 20;

/// One message.
#[derive(Clone, Debug)]
pub(crate) enum Said {
    /// Raft's own. `MsgSnapshot` ends the transfer of a snapshot.
    Message(Message),
    /// A snapshot of the store begins.
    Head(SnapshotHead),
    /// Keys and values of the snapshot.
    Pairs(Pairs),
}

impl Said {
    /// `sender`: its group and address.
    pub(crate) fn encode(&self, sender: (u64, &str)) -> Vec<u8> {
        let mut out = vec![VERSION, 0];
        out.extend_from_slice(&sender.0.to_le_bytes());
        let mut put = |bytes: &[u8]| put_bytes(&mut out, bytes);
        put(sender.1.as_bytes());
        let kind = match self {
            Said::Message(message) => {
                // It only fails where memory does.
                put(&message.write_to_bytes().unwrap_or_default());
                MESSAGE
            }
            Said::Head(SnapshotHead { position, members, window }) => {
                put(&[position.applied.to_le_bytes(), position.term.to_le_bytes()].concat());
                put(&members.encode());
                put(&window.encode());
                HEAD
            }
            Said::Pairs(pairs) => {
                for (key, value) in pairs {
                    put(key);
                    put(value);
                }
                PAIRS
            }
        };
        out[1] = kind;
        out
    }

    /// With the sender's group and address. `None` if the bytes are something else.
    pub(crate) fn decode(mut bytes: &[u8]) -> Option<((u64, String), Self)> {
        let bytes = &mut bytes;
        let head = take(bytes, 2)?;
        if head[0] != VERSION {
            return None;
        }
        let sender = (take_u64(bytes)?, String::from_utf8(take_bytes(bytes, MAX_ADDRESS_BYTES)?).ok()?);
        let said = match head[1] {
            MESSAGE => {
                let (n, mut message) = (take_u32(bytes)?, Message::default());
                message.merge_from_bytes(take(bytes, n)?).ok()?;
                Said::Message(message)
            }
            HEAD => {
                let position = take_bytes(bytes, 16).filter(|position| position.len() == 16)?;
                let mut position = position.as_slice();
                let position = Position { applied: take_u64(&mut position)?, term: take_u64(&mut position)? };
                let members = Members::decode(&take_bytes(bytes, MAX_HEAD_BYTES)?)?;
                let window = Window::decode(&take_bytes(bytes, MAX_HEAD_BYTES)?)?;
                Said::Head(SnapshotHead { position, members, window })
            }
            PAIRS => {
                let mut pairs = Pairs::new();
                while !bytes.is_empty() {
                    pairs.push((take_bytes(bytes, MAX_KEY_BYTES)?, take_bytes(bytes, MAX_VALUE_BYTES)?));
                }
                Said::Pairs(pairs)
            }
            _ => return None,
        };
        bytes.is_empty().then_some((sender, said))
    }
}

/// The address of the member that has sent these bytes through [`crate::Peers`].
pub fn sender_address(bytes: &[u8]) -> Option<String> {
    Said::decode(bytes).map(|((_, address), _)| address)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn all_kinds_round_trip() {
        let head = SnapshotHead {
            position: Position { applied: 7, term: 2 },
            members: Members::alone(9),
            window: Window::default(),
        };
        let message = Message { to: 2, from: 1, term: 3, ..Message::default() };
        for said in [Said::Message(message), Said::Head(head), Said::Pairs(vec![(vec![1], vec![2, 3])])] {
            let bytes = said.encode((9, "h:1"));
            let (sender, again) = Said::decode(&bytes).unwrap();
            assert_eq!((sender, format!("{again:?}")), ((9, "h:1".to_owned()), format!("{said:?}")));
            for cut in 0..17 {
                assert!(Said::decode(&bytes[..cut]).is_none());
            }
        }
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_without_panic(kind in 0u8..5, bytes in proptest::collection::vec(any::<u8>(), 0..99)) {
            let _ = Said::decode(&bytes);
            let _ = Said::decode(&[&[VERSION, kind], bytes.as_slice()].concat());
        }
    }
}
