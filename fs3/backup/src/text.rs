//! Small text files with secrets, as editors save them.

use anyhow::{Context as _, Result, ensure};
use std::fs::File;
use std::io::Read as _;
use std::path::Path;

const MAX_FILE_BYTES: u64 = 1 << 20;

/// Reads UTF-8, or the encoding that a byte order mark names. No error shows the content.
pub fn read_text(path: &Path) -> Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() as u64 <= MAX_FILE_BYTES, "it is larger than 1 MiB");
    Ok(firefly_types::text::decode_verbatim(&bytes)?)
}

/// Reads a password file as restic does: all of it, without the white space at both ends.
pub fn read_password(path: &Path) -> Result<String> {
    let text =
        read_text(path).with_context(|| format!("cannot read the password file {}", path.display()))?;
    ensure!(!text.trim().is_empty(), "the password file {} is empty", path.display());
    Ok(text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_the_same_in_every_encoding() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |bytes: &[u8]| std::fs::write(&file, bytes).map(|()| read_password(file.path())).unwrap();
        let text = "\u{feff}p\u{e4}ss word\r\n";
        let utf16 = |unit: fn(u16) -> [u8; 2]| Vec::from_iter(text.encode_utf16().flat_map(unit));
        for bytes in [text.into(), text[3..].into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
            assert_eq!(read(&bytes).unwrap(), "p\u{e4}ss word");
        }
        assert!(format!("{:#}", read(b"\np\xe4ss").unwrap_err()).contains("line 2: this is not UTF-8"));
        assert!(read(b" \n").is_err());
    }
}
