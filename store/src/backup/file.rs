//! The bytes of one file of a backup, before its encryption. `docs/formats.md`, section "store backup", is the specification.

use crate::record::put_bytes;
use crate::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use std::io::{self, Read};
use std::ops::Range;

const MAGIC: [u8; 8] = *b"FFBACKUP";
pub(super) const VERSION: u32 = 1;
pub(super) const VERSION_BYTES: Range<usize> = 8..12;
pub(super) const HEAD_BYTES: usize = 32;

const END: u8 = 0;
const PUT: u8 = 1;
const REMOVE: u8 = 2;

/// The header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Head {
    /// Both as in its [`super::Name`].
    pub(super) run: u64,
    pub(super) number: u32,
    /// Together with the earlier files, it contains every commit before this time, in milliseconds since 1970; 0 in a part.
    pub(super) moment: u64,
}

/// A file that is being filled.
pub(super) struct Writer(Vec<u8>);

impl Writer {
    pub(super) fn new() -> Self {
        Self(vec![0; HEAD_BYTES])
    }

    /// Bytes of its entries.
    pub(super) fn len(&self) -> usize {
        self.0.len() - HEAD_BYTES
    }

    /// `None` removes the key.
    pub(super) fn put(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.0.push(if value.is_some() { PUT } else { REMOVE });
        put_bytes(&mut self.0, key);
        if let Some(value) = value {
            put_bytes(&mut self.0, value);
        }
    }

    /// Its bytes.
    pub(super) fn end(mut self, head: Head) -> Vec<u8> {
        let mut start = Vec::with_capacity(HEAD_BYTES);
        start.extend_from_slice(&MAGIC);
        start.extend_from_slice(&VERSION.to_le_bytes());
        start.extend_from_slice(&head.number.to_le_bytes());
        start.extend_from_slice(&head.run.to_le_bytes());
        start.extend_from_slice(&head.moment.to_le_bytes());
        self.0[..HEAD_BYTES].copy_from_slice(&start);
        self.0.push(END);
        let crc = crc32c::crc32c(&self.0);
        self.0.extend_from_slice(&crc.to_le_bytes());
        self.0
    }
}

pub(super) struct Reader<R> {
    from: R,
    crc: u32,
    pub(super) head: Head,
}

/// A key with its value, or with `None` if it was removed.
type Change = (Vec<u8>, Option<Vec<u8>>);

pub(super) fn damaged(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

impl<R: Read> Reader<R> {
    pub(super) fn new(from: R) -> io::Result<Self> {
        let head = Head { run: 0, number: 0, moment: 0 };
        let mut reader = Self { from, crc: 0, head };
        let bytes = reader.take(HEAD_BYTES)?;
        let long = |at: usize| u64::from_le_bytes(std::array::from_fn(|i| bytes[at + i]));
        let short = |at: usize| u32::from_le_bytes(std::array::from_fn(|i| bytes[at + i]));
        if bytes[..8] != MAGIC {
            return Err(damaged("it has no backup file header"));
        }
        if short(8) != VERSION {
            let version = short(8);
            return Err(damaged(format!(
                "it has the unknown format {version}: use the release of `ff` that wrote it"
            )));
        }
        reader.head = Head { run: long(16), number: short(12), moment: long(24) };
        Ok(reader)
    }

    fn take(&mut self, count: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; count];
        self.from.read_exact(&mut bytes).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => damaged("it is truncated"),
            _ => error,
        })?;
        self.crc = crc32c::crc32c_append(self.crc, &bytes);
        Ok(bytes)
    }

    fn take_text(&mut self, max_bytes: usize) -> io::Result<Vec<u8>> {
        let length = self.take(4)?;
        let length = u32::from_le_bytes(std::array::from_fn(|i| length[i])) as usize;
        if length > max_bytes {
            return Err(damaged(format!("it claims {length} bytes for a key or value")));
        }
        self.take(length)
    }

    /// The next change. `None`: the file has ended, and its checksum is right.
    pub(super) fn next(&mut self) -> io::Result<Option<Change>> {
        match self.take(1)?[0] {
            PUT => Ok(Some((self.take_text(MAX_KEY_BYTES)?, Some(self.take_text(MAX_VALUE_BYTES)?)))),
            REMOVE => Ok(Some((self.take_text(MAX_KEY_BYTES)?, None))),
            END => {
                let crc = self.crc;
                match self.take(4)? == crc.to_le_bytes() {
                    true => Ok(None),
                    false => Err(damaged("it fails its checksum")),
                }
            }
            other => Err(damaged(format!("it has an entry of kind {other}"))),
        }
    }
}
