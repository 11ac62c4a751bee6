//! Encoding and decoding of packed sample files, in our format and FFRecord's. See docs/formats.md.

use crc32c::{crc32c, crc32c_append};

/// The offset of the first sample in our format, which keeps page-sized samples aligned.
pub(super) const DATA: u64 = 4096;
pub(super) const HEADER: usize = 64;
pub(super) const PAGE: usize = 4096;
/// Samples per index page.
pub(super) const ROWS: usize = 510;
const MAGIC: &[u8; 8] = b"FFRECRDS";
const VERSION: u32 = 1;

/// A sample's location and checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) offset: u64,
    pub(super) bytes: u64,
    pub(super) check: u32,
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) samples: u64,
    /// Where the index begins.
    pub(super) index: u64,
    /// CRC-32C of the checksums of all pages of the index.
    pub(super) pages: u32,
}

impl Header {
    pub(super) fn encode(&self) -> [u8; HEADER] {
        let mut bytes = [0; HEADER];
        bytes[..8].copy_from_slice(MAGIC);
        bytes[8..12].copy_from_slice(&VERSION.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.samples.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.index.to_le_bytes());
        bytes[32..36].copy_from_slice(&self.pages.to_le_bytes());
        let check = crc32c(&bytes[..60]);
        bytes[60..].copy_from_slice(&check.to_le_bytes());
        bytes
    }

    /// Decodes the header of a file of `length` bytes. Returns `None` if the file is not in our
    /// format.
    pub(super) fn decode(bytes: &[u8; HEADER], length: u64) -> Result<Option<Header>, String> {
        if &bytes[..8] != MAGIC {
            return Ok(None);
        }
        if crc32c(&bytes[..60]) != u32_at(bytes, 60) {
            return Err("is damaged: its header has a wrong checksum".into());
        }
        let version = u32_at(bytes, 8);
        if version != VERSION {
            return Err(format!(
                "has format version {version}, but this release of firefly reads version \
                 {VERSION}: upgrade firefly"
            ));
        }
        let header =
            Header { samples: u64_at(bytes, 16), index: u64_at(bytes, 24), pages: u32_at(bytes, 32) };
        let whole = header.samples.div_ceil(ROWS as u64).checked_mul(PAGE as u64);
        match whole.and_then(|pages| pages.checked_add(header.index)) {
            Some(whole) if whole == length => Ok(Some(header)),
            Some(whole) => Err(format!(
                "is truncated or modified: it has {length} bytes, but was written with \
                     {whole}"
            )),
            None => Err("is damaged: its header declares more samples than a file can hold".into()),
        }
    }
}

/// The checksum of an index page. It includes the page number, to detect misplaced pages.
fn seal(number: u64, page: &[u8]) -> u32 {
    crc32c_append(crc32c(&number.to_le_bytes()), &page[..PAGE - 4])
}

/// Encodes an index page with the lengths and checksums of consecutive samples, starting at offset
/// `first`.
pub(super) fn encode_page(number: u64, first: u64, rows: &[(u32, u32)]) -> ([u8; PAGE], u32) {
    let mut page = [0; PAGE];
    page[..8].copy_from_slice(&first.to_le_bytes());
    for (to, (bytes, check)) in page[8..].as_chunks_mut::<8>().0.iter_mut().zip(rows) {
        to[..4].copy_from_slice(&bytes.to_le_bytes());
        to[4..].copy_from_slice(&check.to_le_bytes());
    }
    let check = seal(number, &page);
    page[PAGE - 4..].copy_from_slice(&check.to_le_bytes());
    (page, check)
}

/// Decodes the first `count` samples of a page. `None` if the page is corrupt or inconsistent.
pub(super) fn decode_page(number: u64, page: &[u8], count: usize, header: &Header) -> Option<Vec<Entry>> {
    if seal(number, page) != u32_at(page, PAGE - 4) {
        return None;
    }
    let mut offset = u64_at(page, 0);
    let entries = page[8..].as_chunks::<8>().0.iter().take(count).map(|row| {
        let entry = Entry { offset, bytes: u32_at(row, 0).into(), check: u32_at(row, 4) };
        offset = offset.checked_add(entry.bytes).filter(|end| *end <= header.index)?;
        Some(entry)
    });
    entries.collect()
}

/// The size of an FFRecord header: the checksum of the metadata, and the sample count.
pub(super) const FFRECORD_HEADER: usize = 12;

/// The layout of an FFRecord file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FfRecord {
    pub(super) samples: u64,
    /// The file's length, which is also the end of the last sample.
    pub(super) length: u64,
}

impl FfRecord {
    /// Returns `None` if the header is inconsistent with the file's length.
    pub(super) fn decode(bytes: &[u8], length: u64) -> Option<FfRecord> {
        let ffrecord = FfRecord { samples: u64_at(bytes, 4), length };
        let data = ffrecord.samples.checked_mul(12)?.checked_add(FFRECORD_HEADER as u64)?;
        (data < length || data == length && ffrecord.samples == 0).then_some(ffrecord)
    }

    pub(super) fn checks(&self) -> u64 {
        FFRECORD_HEADER as u64
    }

    pub(super) fn offsets(&self) -> u64 {
        self.checks() + 4 * self.samples
    }

    pub(super) fn data(&self) -> u64 {
        self.offsets() + 8 * self.samples
    }

    /// Decodes entries from checksums and offsets. `offsets` includes the next sample's offset,
    /// unless these are the last samples. `None` if the offsets are invalid.
    pub(super) fn entries(&self, checks: &[u8], offsets: &[u8]) -> Option<Vec<Entry>> {
        let starts: Vec<u64> =
            offsets.as_chunks::<8>().0.iter().map(|each| u64_at(each, 0)).chain([self.length]).collect();
        let entries = checks.as_chunks::<4>().0.iter().zip(starts.windows(2)).map(|(check, ends)| {
            let inside = self.data() <= ends[0] && ends[0] <= ends[1] && ends[1] <= self.length;
            inside.then(|| Entry { offset: ends[0], bytes: ends[1] - ends[0], check: u32_at(check, 0) })
        });
        entries.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn golden_bytes() {
        let header = Header { samples: 2, index: DATA + 7, pages: 0x0403_0201 };
        let mut right = [0; HEADER];
        right[..8].copy_from_slice(b"FFRECRDS");
        right[8] = 1;
        right[16] = 2;
        right[24..26].copy_from_slice(&[7, 16]);
        right[32..36].copy_from_slice(&[1, 2, 3, 4]);
        let check = crc32c(&right[..60]);
        right[60..].copy_from_slice(&check.to_le_bytes());
        assert_eq!(header.encode(), right);
        let (page, check) = encode_page(3, DATA, &[(5, 0x0a0b_0c0d), (2, 1)]);
        assert_eq!(page[..24], [0, 16, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 13, 12, 11, 10, 2, 0, 0, 0, 1, 0, 0, 0]);
        assert!(page[24..PAGE - 4].iter().all(|byte| *byte == 0));
        let sealed: Vec<u8> = [&[3, 0, 0, 0, 0, 0, 0, 0], &page[..PAGE - 4]].concat();
        assert_eq!((check, u32_at(&page, PAGE - 4)), (crc32c(&sealed), crc32c(&sealed)));
    }

    fn whole(header: &Header) -> u64 {
        header.index + header.samples.div_ceil(ROWS as u64) * PAGE as u64
    }

    proptest! {
        #[test]
        fn encoding_round_trips_and_detects_every_bit_flip(
            rows in prop::collection::vec((0..1u32 << 30, any::<u32>()), 1..=ROWS), number in any::<u64>(), bit in 0..PAGE * 8,
        ) {
            let index = DATA + rows.iter().map(|row| u64::from(row.0)).sum::<u64>();
            let header = Header { samples: rows.len() as u64, index, pages: 7 };
            let mut bytes = header.encode();
            prop_assert_eq!(Header::decode(&bytes, whole(&header)), Ok(Some(header)));
            prop_assert!(Header::decode(&bytes, whole(&header) - 1).is_err());
            bytes[bit / 8 % HEADER] ^= 1 << (bit % 8);
            prop_assert!(!matches!(Header::decode(&bytes, whole(&header)), Ok(Some(_))));

            let (mut page, _) = encode_page(number, DATA, &rows);
            let entries = decode_page(number, &page, rows.len(), &header).unwrap();
            prop_assert_eq!(entries.iter().map(|each| (each.bytes as u32, each.check)).collect::<Vec<_>>(), rows);
            prop_assert!(entries.windows(2).all(|two| two[0].offset + two[0].bytes == two[1].offset));
            prop_assert_eq!(decode_page(number ^ 1, &page, entries.len(), &header), None);
            page[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(decode_page(number, &page, entries.len(), &header), None);
        }

        #[test]
        fn any_bytes_are_read_without_a_panic_and_never_past_the_file(
            bytes in prop::collection::vec(any::<u8>(), HEADER), mut page in prop::collection::vec(any::<u8>(), PAGE),
            length in any::<u64>(), samples in 0..5000u64, ours in any::<bool>(),
        ) {
            let mut header: [u8; HEADER] = bytes.try_into().unwrap();
            if ours {
                header[..12].copy_from_slice(&[&MAGIC[..], &VERSION.to_le_bytes()].concat());
                let check = crc32c(&header[..60]);
                header[60..].copy_from_slice(&check.to_le_bytes());
            }
            let _ = Header::decode(&header, length);
            let _ = FfRecord::decode(&header, length);
            // A valid checksum, which random bytes would never have.
            let check = seal(5, &page);
            page[PAGE - 4..].copy_from_slice(&check.to_le_bytes());
            let header = Header { samples: ROWS as u64, index: length, pages: 0 };
            for entry in decode_page(5, &page, ROWS, &header).unwrap_or_default() {
                prop_assert!(entry.offset + entry.bytes <= length);
            }
            let ffrecord = FfRecord { samples, length };
            for entry in ffrecord.entries(&page[..400], &page[400..1200]).unwrap_or_default() {
                prop_assert!(entry.offset >= ffrecord.data() && entry.offset + entry.bytes <= length);
            }
        }
    }
}
