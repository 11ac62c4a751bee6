//! Decoding of text files as editors and spreadsheets save them, and safe terminal output.

use std::borrow::Cow;
use std::io;
use std::path::Path;

/// The reason why a file is not valid text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}{what}", line.map(|line| format!("line {line}: ")).unwrap_or_default())]
pub struct NotText {
    /// The line number, if it is known.
    pub line: Option<u64>,
    /// The cause.
    pub what: &'static str,
}

/// Decodes UTF-8, or the encoding that a byte-order mark names, and changes no character.
pub fn decode_verbatim(bytes: &[u8]) -> Result<String, NotText> {
    match encoding_rs::UTF_8.decode(bytes) {
        (text, _, false) => Ok(text.into_owned()),
        (text, encoding, true) => {
            let valid = text.chars().take_while(|c| *c != char::REPLACEMENT_CHARACTER);
            let what = match encoding == encoding_rs::UTF_8 {
                true => "this is not UTF-8 text: save it as UTF-8",
                false => "this is not valid UTF-16 text: save it as UTF-8",
            };
            Err(NotText { line: Some(1 + valid.filter(|c| *c == '\n').count() as u64), what })
        }
    }
}

/// As [`decode_verbatim`], but it refuses binary data and normalises line endings to `\n`.
pub fn decode(bytes: &[u8]) -> Result<String, NotText> {
    let text = decode_verbatim(bytes)?;
    if text.contains('\0') {
        return Err(NotText { line: None, what: "this is not a text file" });
    }
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// Reads a file with [`decode`].
pub fn read(path: &Path) -> io::Result<String> {
    decode(&std::fs::read(path)?).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Whether this is a control character, or one that changes how the surrounding text is displayed.
pub fn is_invisible(c: char) -> bool {
    c.is_control() || matches!(c, '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Makes untrusted text safe for one terminal line, by escaping such characters as `\n` or `\u{1b}`.
pub fn visible(text: &str) -> Cow<'_, str> {
    if !text.contains(is_invisible) {
        return text.into();
    }
    text.chars().map(|c| if is_invisible(c) { c.escape_default().to_string() } else { c.into() }).collect()
}

/// Writes a line to standard error and ignores failures, such as a closed pipe or a full disk.
/// [`eprintln`](crate::eprintln) calls this.
pub fn write_stderr(line: std::fmt::Arguments<'_>) {
    let _ = std::io::Write::write_fmt(&mut std::io::stderr().lock(), format_args!("{line}\n"));
}

/// Like the standard macro, but it does not panic if the write fails.
#[macro_export]
macro_rules! eprintln {
    ($($text:tt)*) => { $crate::text::write_stderr(format_args!($($text)*)) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_and_line_endings_are_normalised() {
        let text = "a = \"é\"\nb\n";
        let wide = |order: fn(u16) -> [u8; 2]| -> Vec<u8> {
            [0xfeff].into_iter().chain(text.replace('\n', "\r\n").encode_utf16()).flat_map(order).collect()
        };
        for bytes in [
            text.as_bytes().to_vec(),
            text.replace('\n', "\r").into_bytes(),
            format!("\u{feff}{text}").into_bytes(),
            wide(u16::to_le_bytes),
            wide(u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(text));
        }
        assert_eq!(decode(b"a\nb\xe9").unwrap_err().line, Some(2));
        assert!(decode(b"a\0").is_err());
        assert_eq!(decode(b"\xff\xfe\n\0b").unwrap_err().line, Some(2));
        assert_eq!(decode_verbatim(b"\xef\xbb\xbfa\r\n\0").as_deref(), Ok("a\r\n\0"));
    }
}
