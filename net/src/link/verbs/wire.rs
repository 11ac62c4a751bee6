//! What a SEND carries. Pure: bytes in, a checked part or a precise error out.
//!
//! ```text
//! 0  kind       1  1 part of a message, 2 nothing but a grant, 3 probe
//! 1  reserved   3  0
//! 4  grant      4  receives posted since the beginning, modulo 2^32 (`credits`)
//! 8  bytes         part: bytes of the message; probe: 8 or more bytes that come back
//! ```
//!
//! A message is the frame's header (32 bytes), the window onto the request's payload, the window
//! for the reply's payload (16 bytes each: address, key, length; all zeros: none), a request's scatter
//! list, and the head. It takes as many parts as it needs, in order. Integers are little-endian.
//!
//! An entry of a scatter list has 8 bytes: an offset in the reply's window, and a length. The payload fills them in order.

use crate::error::LinkError;
use crate::link::Window;
use crate::rpc::frame::{HEADER_BYTES, Header};

/// Bytes before those of a part.
pub(super) const PART_HEADER: usize = 8;
const WINDOW: usize = 16;
/// Bytes of a message before its head.
pub(super) const MESSAGE_HEADER: usize = HEADER_BYTES + 2 * WINDOW;

/// Bytes of one entry of a scatter list.
pub(crate) const EXTENT_BYTES: usize = 8;

/// What a part is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Kind {
    Part = 1,
    Grant = 2,
    Probe = 3,
}

/// A part's header.
pub(super) fn part_header(kind: Kind, grant: u32) -> [u8; PART_HEADER] {
    let mut out = [0; PART_HEADER];
    out[0] = kind as u8;
    out[4..].copy_from_slice(&grant.to_le_bytes());
    out
}

/// Checks a part's header. There is at least a byte after it, but in a grant.
pub(super) fn decode_part(bytes: &[u8]) -> Result<(Kind, u32), LinkError> {
    let broken = |what: String| Err(LinkError::Protocol(what));
    let Some((header, rest)) = bytes.split_first_chunk::<PART_HEADER>() else {
        return broken(format!("a SEND of {} bytes", bytes.len()));
    };
    let kind = match header[0] {
        1 => Kind::Part,
        2 => Kind::Grant,
        3 => Kind::Probe,
        other => return broken(format!("a SEND of kind {other}")),
    };
    if header[1..4] != [0; 3] {
        return broken("reserved bytes of a SEND are not zero".into());
    }
    let fits = match kind {
        Kind::Part => !rest.is_empty(),
        Kind::Grant => rest.is_empty(),
        Kind::Probe => rest.len() >= 8,
    };
    if !fits {
        return broken(format!("a SEND of kind {kind:?} with {} bytes", rest.len()));
    }
    Ok((kind, u32::from_le_bytes([header[4], header[5], header[6], header[7]])))
}

fn put_window(out: &mut [u8], window: Option<Window>) {
    let window = window.unwrap_or_default();
    out[..8].copy_from_slice(&window.address.to_le_bytes());
    out[8..12].copy_from_slice(&window.key.to_le_bytes());
    out[12..16].copy_from_slice(&window.len.to_le_bytes());
}

fn get_window(bytes: &[u8]) -> Option<Window> {
    let u32_at = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
    let address = u64::from(u32_at(0)) | u64::from(u32_at(4)) << 32;
    let (key, len) = (u32_at(8), u32_at(12));
    (len > 0).then_some(Window { address, key, len })
}

/// What precedes a message's head.
pub(super) fn message_header(
    header: &Header,
    source: Option<Window>,
    window: Option<Window>,
) -> [u8; MESSAGE_HEADER] {
    let mut out = [0; MESSAGE_HEADER];
    out[..HEADER_BYTES].copy_from_slice(&header.encode());
    put_window(&mut out[HEADER_BYTES..], source);
    put_window(&mut out[HEADER_BYTES + WINDOW..], window);
    out
}

/// The frame's header, the window onto the payload, the window for the reply.
type MessageHeader = (Header, Option<Window>, Option<Window>);

/// Takes a message's beginning apart.
pub(super) fn decode_message(bytes: &[u8]) -> Result<MessageHeader, LinkError> {
    let Some((start, _)) = bytes.split_first_chunk::<MESSAGE_HEADER>() else {
        return Err(LinkError::Protocol(format!("a message of {} bytes", bytes.len())));
    };
    let mut header = [0; HEADER_BYTES];
    header.copy_from_slice(&start[..HEADER_BYTES]);
    let header = Header::decode(&header)?;
    let source = get_window(&start[HEADER_BYTES..]);
    let window = get_window(&start[HEADER_BYTES + WINDOW..]);
    let offered = source.map_or(0, |w| w.len);
    if header.kind == crate::rpc::frame::FrameKind::Request && offered != header.payload_len {
        let what = format!("a payload of {} bytes in a window of {offered}", header.payload_len);
        return Err(LinkError::Protocol(what));
    }
    Ok((header, source, window))
}

/// Encodes a scatter list from offsets and lengths.
pub(super) fn encode_extents(extents: impl ExactSizeIterator<Item = (u32, u32)>) -> Vec<u8> {
    let mut list = Vec::with_capacity(extents.len() * EXTENT_BYTES);
    extents.for_each(|(offset, len)| list.extend((u64::from(offset) | u64::from(len) << 32).to_le_bytes()));
    list
}

/// The offsets and lengths of a scatter list.
pub(super) fn extents(list: &[u8]) -> impl ExactSizeIterator<Item = (u32, u32)> {
    let entries = list.as_chunks::<EXTENT_BYTES>().0.iter().map(|entry| u64::from_le_bytes(*entry));
    entries.map(|entry| (entry as u32, (entry >> 32) as u32))
}

/// Checks that a scatter list lies in its window, and holds exactly the reply's capacity.
pub(super) fn check_extents(list: &[u8], window: Option<Window>, capacity: u32) -> Result<(), LinkError> {
    let window_len = window.map_or(0, |window| window.len);
    let is_inside =
        |(offset, len): (u32, u32)| len > 0 && offset.checked_add(len).is_some_and(|end| end <= window_len);
    let bytes: u64 = extents(list).map(|(_, len)| u64::from(len)).sum();
    if list.is_empty() || (extents(list).all(is_inside) && bytes == u64::from(capacity)) {
        return Ok(());
    }
    Err(LinkError::Protocol(format!(
        "a scatter list of {bytes} bytes does not match its window of {window_len} or its capacity of {capacity}"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::frame::FrameKind;
    use proptest::prelude::*;

    fn header(payload_len: u32) -> Header {
        Header {
            kind: FrameKind::Request,
            call: 7,
            method: 1,
            head_len: 3,
            payload_len,
            aux: 0,
            ask: false,
            extents: 0,
        }
    }

    #[test]
    fn messages_come_back_as_they_were_and_bad_ones_are_refused_by_name() {
        let window = Window { address: 0x0102_0304_0506_0708, key: 9, len: 10 };
        let bytes = message_header(&header(10), Some(window), None);
        assert_eq!(decode_message(&bytes).unwrap(), (header(10), Some(window), None));
        let bytes = message_header(&header(0), None, Some(window));
        assert_eq!(decode_message(&bytes).unwrap(), (header(0), None, Some(window)));
        for (bytes, what) in [
            (message_header(&header(11), Some(window), None).to_vec(), "11 bytes in a window of 10"),
            (message_header(&header(11), None, None).to_vec(), "11 bytes in a window of 0"),
            (bytes[..60].to_vec(), "a message of 60 bytes"),
        ] {
            let error = decode_message(&bytes).unwrap_err().to_string();
            assert!(error.contains(what), "{error}");
        }
        let part = |kind: u8, rest: &[u8]| [&[kind, 0, 0, 0, 5, 0, 0, 0][..], rest].concat();
        assert_eq!(decode_part(&part(1, b"x")).unwrap(), (Kind::Part, 5));
        assert_eq!(decode_part(&part_header(Kind::Grant, 77)).unwrap(), (Kind::Grant, 77));
        assert_eq!(decode_part(&part(3, b"12345678")).unwrap(), (Kind::Probe, 5));
        for bad in [part(1, b""), part(2, b"x"), part(3, b"x"), part(4, b"x"), vec![1; 8], vec![1; 7], vec![]]
        {
            assert!(matches!(decode_part(&bad), Err(LinkError::Protocol(_))), "{bad:?}");
        }
    }

    #[test]
    fn a_scatter_list_must_match_its_window_and_capacity() {
        let window = Some(Window { address: 4096, key: 9, len: 100 });
        let list = encode_extents([(90, 10), (0, 0x20)].into_iter());
        assert_eq!(list, [90, 0, 0, 0, 10, 0, 0, 0, 0, 0, 0, 0, 0x20, 0, 0, 0]);
        assert!(check_extents(&list, window, 42).is_ok());
        assert!(check_extents(&list, window, 43).is_err() && check_extents(&list, None, 42).is_err());
        for (offset, len) in [(91, 10), (u32::MAX, 10), (5, 0)] {
            assert!(check_extents(&encode_extents([(offset, len)].into_iter()), window, len).is_err());
        }
    }

    proptest! {
        #[test]
        fn any_bytes_are_survived(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode_part(&bytes);
            if let Ok((header, source, _)) = decode_message(&bytes) {
                prop_assert!(header.kind != FrameKind::Request || source.map_or(0, |w| w.len) == header.payload_len);
            }
        }
    }
}
