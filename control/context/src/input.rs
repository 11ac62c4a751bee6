//! The files that users name in commands. Each is read up to a limit, so that a wrong path cannot exhaust the memory.

use crate::Usage;
use anyhow::{Context as _, Result, anyhow};
use firefly_types::{ByteSize, migrate, text};
use serde::de::DeserializeOwned;
use std::fs::File;
use std::io::Read;
use std::path::Path;

/// The limit for scripts, far above that of a job's command.
pub const MAX_SCRIPT: ByteSize = ByteSize(1 << 20);
/// A configuration may list thousands of users.
const MAX_TEXT: ByteSize = ByteSize(16 << 20);

/// Fails if a local path is a URL, which would otherwise name a directory such as `s3:`.
pub fn refuse_url(path: &Path) -> Result<(), Usage> {
    let text = path.to_string_lossy();
    let is_scheme = |word: &str| {
        word.starts_with(char::is_alphabetic)
            && word.chars().all(|c| c.is_alphanumeric() || "+-.".contains(c))
    };
    // The rest of a URL may be secret.
    match text.split_once("://").filter(|(scheme, _)| is_scheme(scheme)) {
        Some((scheme, _)) => Err(Usage(format!(
            "cannot use the URL {scheme}://… as a path: give a path on a local disk or on a mount, and copy the \
             data with a tool such as rclone if it is elsewhere"
        ))),
        None => Ok(()),
    }
}

/// Reads a file or a pipe of at most `limit` bytes.
pub fn read(path: &Path, limit: ByteSize) -> Result<Vec<u8>> {
    let read = |file: File| {
        let (mut bytes, is_small) = (Vec::new(), file.metadata()?.len() <= limit.0);
        if is_small {
            file.take(limit.0 + 1).read_to_end(&mut bytes)?;
        }
        Ok((is_small && bytes.len() as u64 <= limit.0).then_some(bytes))
    };
    let cannot = || format!("cannot read {}", path.display());
    let too_large = || Usage(format!("{}: it exceeds the size limit of {limit}; check the path", cannot()));
    Ok(File::open(path).and_then(read).with_context(cannot)?.ok_or_else(too_large)?)
}

/// Reads a small text file, as [`text::decode`] does.
pub fn read_text(path: &Path) -> Result<String> {
    text::decode(&read(path, MAX_TEXT)?).map_err(|error| anyhow!("{}: {error}", path.display()))
}

/// Reads the text of a TOML file. Fails if a pasted character, which the parser's message would not show, breaks it.
pub fn read_toml(path: &Path) -> Result<String> {
    let text = read_text(path)?;
    let Some(at) = text.parse::<toml::Table>().err().and_then(|error| error.span()) else { return Ok(text) };
    let number = text.bytes().take(at.start).filter(|byte| *byte == b'\n').count();
    let look_alike = |c: char| match c {
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => Some((c, "is invisible: delete it")),
        '\u{2018}'..='\u{201e}' => Some((c, "is a typographic quote: type a plain one")),
        _ => (!c.is_ascii() && c.is_whitespace()).then_some((c, "only looks like a space: type a plain one")),
    };
    let Some((c, advice)) = text.lines().nth(number).and_then(|line| line.chars().find_map(look_alike))
    else {
        return Ok(text);
    };
    Err(anyhow!("{}: line {}: the character U+{:04X} {advice}", path.display(), number + 1, u32::from(c)))
}

/// Reads a configuration file.
pub fn configuration<T: DeserializeOwned>(path: &Path) -> Result<T> {
    migrate::configuration(&read_toml(path)?).map_err(|error| anyhow!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_may_reach_the_limit_and_an_endless_one_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "1234").unwrap();
        assert_eq!(read(file.path(), ByteSize(4)).unwrap(), b"1234");
        for path in [file.path(), "/dev/zero".as_ref()] {
            assert!(read(path, ByteSize(3)).unwrap_err().to_string().contains("size limit"), "{path:?}");
        }
    }

    #[test]
    fn a_pasted_character_is_named_only_if_it_breaks_the_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let load = |text: &str| {
            std::fs::write(&file, text).unwrap();
            configuration::<toml::Table>(file.path()).map_err(|error| error.to_string())
        };
        for (text, expected) in [
            ("a = 1\nb =\u{a0}\"x\"", "line 2: the character U+00A0"),
            ("\u{200b}a = 1", "line 1: the character U+200B"),
            ("a = \u{201c}x\u{201d}", "U+201C is a typographic quote"),
            ("a = \"\u{a0}\"\nb = x", "parse error at line 2"),
        ] {
            let error = load(text).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        assert_eq!(load("a = \"\u{a0}\"").unwrap()["a"].as_str(), Some("\u{a0}"));
    }
}
