//! Masking of a job's credentials and secret variables in its output.
//!
//! Released programs read the credentials from the environment, so `env` prints them. Every path by which Firefly
//! stores or forwards a job's output therefore passes through a [`Masker`].

use crate::variables::{CREDENTIALS, SECRET_NAMES, unescape};
use memchr::memmem::Finder;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

/// Shorter values would mask ordinary output.
const MIN_MASKED_BYTES: usize = 8;
/// The most that is shown of a value whose remainder has not been written yet.
const MAX_SHOWN_BYTES: usize = 8;
/// The secret part of a credential is its last digits.
const CREDENTIAL_DIGITS: usize = 64;
/// Pieces of this length are masked too, because programs wrap and truncate long lines.
const PIECE_DIGITS: usize = 16;
/// The characters that get a backslash from Python, JSON, `export -p` and `printf %q`.
const ESCAPED: [&str; 5] = ["\\", "\\'", "\\\"", "\\\"$`", "\\'\"$` !&()*,;<>?[]^{|}"];

/// A filter for one stream of output. It finds values that are split across writes.
#[derive(Clone)]
pub struct Masker {
    values: Arc<[Finder<'static>]>,
    keeps_length: bool,
    /// The end of the input, as far as it may be the start of a value.
    window: Vec<u8>,
    /// The number of bytes of `window` that have been passed on.
    passed: usize,
    /// Whether the output ends with a mask.
    is_masking: bool,
}

impl Masker {
    /// A masker for logs, files and messages. It replaces the credentials and secret variables in `env` with `***`.
    pub fn for_text(env: &BTreeMap<String, String>) -> Self {
        let names = env.get(SECRET_NAMES).into_iter().flat_map(|names| names.split(','));
        let lines = names.filter_map(|name| env.get(name)).flat_map(|value| value.lines());
        let lines = lines.filter(|line| line.len() >= MIN_MASKED_BYTES);
        Self::new(credentials(env).chain(lines.flat_map(quoted_forms)), false)
    }

    /// A masker for output that a program may read, such as an archive. It overwrites only the credentials, which no
    /// data needs, and moves no other byte.
    pub fn for_data(env: &BTreeMap<String, String>) -> Self {
        Self::new(credentials(env), true)
    }

    fn new(values: impl Iterator<Item = Vec<u8>>, keeps_length: bool) -> Self {
        let values: BTreeSet<_> = values.filter(|value| value.len() >= MIN_MASKED_BYTES).collect();
        let values = values.iter().map(|value| Finder::new(value).into_owned()).collect();
        Self { values, keeps_length, window: Vec::new(), passed: 0, is_masking: false }
    }

    /// The output for the next bytes of the stream. The start of a value is withheld until the remainder shows what it
    /// is. A very short start is not, because every keystroke on a terminal could be one.
    pub fn push(&mut self, bytes: &[u8]) -> Vec<u8> {
        self.window.extend_from_slice(bytes);
        let (mut kept, mut withheld) = (0, 0);
        for value in self.values.iter().map(Finder::needle) {
            let longest = self.window.len().min(value.len() - 1);
            let started = (1..=longest).rev().find(|n| self.window.ends_with(&value[..*n])).unwrap_or(0);
            kept = kept.max(started);
            if started > MAX_SHOWN_BYTES.min(value.len() / 4) {
                withheld = withheld.max(started);
            }
        }
        self.pass_on(self.window.len() - withheld, kept)
    }

    /// The withheld output, at the end of the stream.
    pub fn finish(&mut self) -> Vec<u8> {
        self.pass_on(self.window.len(), 0)
    }

    /// Masks a complete message.
    pub fn mask(mut self, text: &str) -> String {
        String::from_utf8_lossy(&[self.push(text.as_bytes()), self.finish()].concat()).into_owned()
    }

    /// Returns the window up to `end`, masked, and shortens it to its last `kept` bytes.
    fn pass_on(&mut self, end: usize, kept: usize) -> Vec<u8> {
        let mut output = Vec::with_capacity(self.window.len());
        for found in self.occurrences().into_iter().filter(|found| found.start < end) {
            self.copy_until(found.start, &mut output);
            if found.end > self.passed {
                let stars = match (self.keeps_length, self.is_masking) {
                    (true, _) => found.end - self.passed,
                    (false, true) => 0,
                    (false, false) => 3,
                };
                output.resize(output.len() + stars, b'*');
                (self.passed, self.is_masking) = (found.end, true);
            }
        }
        self.copy_until(end, &mut output);
        let dropped = self.window.len() - kept;
        self.window.drain(..dropped);
        self.passed -= dropped;
        output
    }

    fn copy_until(&mut self, end: usize, output: &mut Vec<u8>) {
        if end > self.passed {
            output.extend_from_slice(&self.window[self.passed..end]);
            (self.passed, self.is_masking) = (end, false);
        }
    }

    /// The positions of values in the window, in order. They may overlap.
    fn occurrences(&self) -> Vec<Range<usize>> {
        let mut found = Vec::new();
        for value in self.values.iter() {
            let mut from = 0;
            while let Some(start) = value.find(&self.window[from..]).map(|at| from + at) {
                found.push(start..start + value.needle().len());
                from = start + 1;
            }
        }
        found.sort_unstable_by_key(|found| found.start);
        found
    }
}

/// The credentials in `env`, and the pieces of their secret parts.
fn credentials(env: &BTreeMap<String, String>) -> impl Iterator<Item = Vec<u8>> {
    CREDENTIALS.into_iter().filter_map(|name| env.get(name)).flat_map(|value| {
        // A token has a prefix before its digits, and a public key after them.
        let digits = value.split('_').nth(1).unwrap_or(value).as_bytes();
        let secret = &digits[digits.len().saturating_sub(CREDENTIAL_DIGITS)..];
        secret
            .as_chunks::<PIECE_DIGITS>()
            .0
            .iter()
            .map(|piece| &piece[..])
            .chain([value.as_bytes()])
            .map(<[u8]>::to_vec)
    })
}

/// A line of a value as it is, and as dumps of the environment quote it.
fn quoted_forms(line: &str) -> impl Iterator<Item = Vec<u8>> {
    let escape = |special: &str| -> String {
        line.chars().flat_map(|c| special.contains(c).then_some('\\').into_iter().chain([c])).collect()
    };
    let traced = line.replace('\'', r"'\''");
    // Python's JSON has only ASCII.
    let ascii = escape("\\\"")
        .encode_utf16()
        .map(|unit| match u8::try_from(unit) {
            Ok(byte) if byte.is_ascii() => char::from(byte).to_string(),
            _ => format!("\\u{unit:04x}"),
        })
        .collect();
    ESCAPED.map(escape).into_iter().chain([traced, ascii, line.to_owned()]).map(|form| unescape(&form))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::variables::JOB_SECRET;
    use proptest::prelude::*;

    const SECRET: &str = "3f9a61c07be2d5488e17a0c4f6b3925d7c40e9b1a85f263d91d6f07e4ab8c352";

    fn env(variables: &[(&str, &str)]) -> BTreeMap<String, String> {
        let names: Vec<&str> = variables.iter().map(|(name, _)| *name).collect();
        let own = [(JOB_SECRET, SECRET), (SECRET_NAMES, &names.join(","))];
        variables.iter().chain(&own).map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    fn written(mut masker: Masker, writes: impl Iterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
        let mut output: Vec<u8> = writes.flat_map(|bytes| masker.push(bytes.as_ref())).collect();
        output.extend(masker.finish());
        output
    }

    #[test]
    fn long_values_are_masked_line_by_line() {
        let masker = Masker::for_text(&env(&[("A", "first line\nsecond line"), ("B", "1")]));
        assert_eq!(written(masker, [b"1: second line\xff second line"].iter()), b"1: ***\xff ***");
    }

    #[test]
    fn a_split_value_shows_at_most_its_first_bytes() {
        let (masker, line) = (Masker::for_text(&env(&[])), format!("={SECRET}\n"));
        for at in 0..line.len() {
            let shown = if (1..=5).contains(&at) { &line[..at] } else { "=" };
            let output = written(masker.clone(), [&line[..at], &line[at..]].iter());
            assert_eq!(String::from_utf8(output).unwrap(), format!("{shown}***\n"), "split at {at}");
        }
        assert_eq!(written(masker, line.as_bytes().chunks(1)), b"=3f9a***\n");
    }

    #[test]
    fn keystrokes_are_not_delayed_and_withheld_bytes_are_not_lost() {
        let mut masker = Masker::for_data(&env(&[]));
        assert_eq!(masker.push(b"$ echo 3"), b"$ echo 3");
        assert_eq!(masker.push(b" 3f9a61c0"), b" ");
        assert_eq!(masker.push(b"! 3f9a61c0"), b"3f9a61c0! ");
        assert_eq!(masker.finish(), b"3f9a61c0");
    }

    #[test]
    fn quoted_and_wrapped_values_are_masked() {
        let masker = Masker::for_text(&env(&[("A", r#"it's "$5" \o/"#)]));
        for (dump, masked) in [
            (r#"+ A='it'\''s "$5" \o/'"#, "+ A='***'"),
            (r#"{'A': 'it\'s "$5" \\o/'}"#, "{'A': '***'}"),
            (r#"{"A": "it's \"$5\" \\o/"}"#, r#"{"A": "***"}"#),
            (r#"declare -x A="it's \"\$5\" \\o/""#, r#"declare -x A="***""#),
            (&format!("{}\n{}", &SECRET[..34], &SECRET[34..]), "***7c\n40e9b1a85f263d***"),
        ] {
            assert_eq!(masker.clone().mask(dump), masked);
        }
        let masker = Masker::for_text(&env(&[("A", "pass&wört 1")]));
        assert_eq!(masker.mask(r#"pass\&wört\ 1 "pass&w\u00f6rt 1""#), r#"*** "***""#);
    }

    #[test]
    fn a_token_is_masked_without_its_public_parts() {
        let proof: String = SECRET.chars().rev().collect();
        let token = format!("fft_{:040}{proof}_{:064}", 7, 9);
        let masker = Masker::for_text(&[("FIREFLY_JOB_TOKEN".to_owned(), token.clone())].into());
        let zeros = "0".repeat(64);
        assert_eq!(masker.mask(&format!("{token} {proof} {zeros}")), format!("*** *** {zeros}"));
    }

    #[test]
    fn data_keep_their_length_and_the_users_values() {
        let masked = Masker::for_data(&env(&[("A", "a password")])).mask(&format!("a password {SECRET}."));
        assert_eq!(masked, format!("a password {}.", "*".repeat(64)));
    }

    proptest! {
        #[test]
        fn splitting_never_shows_a_value_or_changes_other_bytes(
            values in prop::collection::vec("[ab]{8,12}", 1..3),
            writes in prop::collection::vec("[ab]{0,9}", 0..12),
        ) {
            let masker = Masker::new(values.iter().map(|value| value.clone().into_bytes()), true);
            let (input, output) = (writes.concat(), written(masker, writes.iter()));
            prop_assert_eq!(input.len(), output.len());
            for (at, byte) in output.iter().enumerate() {
                let offsets = values.iter().flat_map(|value| {
                    let input = &input;
                    (0..value.len().min(at + 1)).filter(move |offset| input[at - offset..].starts_with(value))
                });
                match offsets.max() {
                    None => prop_assert_eq!(*byte, input.as_bytes()[at]),
                    Some(offset) => prop_assert!(*byte == b'*' || offset < 3),
                }
            }
        }
    }
}
