//! The fields of a recovery file that an email, a password manager or a word processor has changed.

/// Replaces the characters that such programs insert.
fn plain(line: &str) -> String {
    let replace = |character| match character {
        '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' | '\u{ad}' => None,
        '\u{201c}'..='\u{201f}' => Some('"'),
        '\u{2018}'..='\u{201b}' => Some('\''),
        other => Some(if other.is_whitespace() { ' ' } else { other }),
    };
    line.chars().filter_map(replace).collect::<String>().trim_start_matches([' ', '>']).trim_end().to_owned()
}

/// Text whose lines keep their numbers, without its comments.
pub(crate) struct Pasted(String);

impl Pasted {
    pub(crate) fn new(text: &str) -> Self {
        let text = text.replace("\r\n", "\n").replace('\r', "\n");
        // A field for one line joins the values to the first comment.
        let has_comments = text.trim().contains('\n');
        let lines = text
            .lines()
            .map(plain)
            .map(|line| if has_comments && line.starts_with('#') { String::new() } else { line });
        Self(lines.collect::<Vec<_>>().join("\n"))
    }

    /// The line and the value of `key = "value"`, whatever surrounds it. An error shows no part of the text.
    pub(crate) fn field(&self, key: &str) -> Result<Option<(usize, String)>, String> {
        let mut assignments = self.0.match_indices(key).filter_map(|(at, _)| {
            let value = self.0[at + key.len()..].trim_start().strip_prefix('=')?.trim_start();
            Some((self.0[..at].matches('\n').count() + 1, value))
        });
        let Some((line, text)) = assignments.next() else { return Ok(None) };
        if let Some((again, _)) = assignments.next() {
            return Err(format!("line {again} sets `{key}` again, after line {line}"));
        }
        let Some(quote) = ["\"\"\"", "'''", "\"", "'"].into_iter().find(|quote| text.starts_with(quote))
        else {
            return Err(format!("in line {line}, the value of `{key}` does not start with a quote"));
        };
        // The value ends at the first quote that is not escaped.
        let mut ends = text[quote.len()..].match_indices(quote).map(|(at, _)| at + 2 * quote.len()).take(100);
        match ends.find_map(|end| text[..end].parse::<toml::Value>().ok()) {
            Some(toml::Value::String(value)) => Ok(Some((line, value))),
            _ => Err(format!(
                "in line {line}, the value of `{key}` has no closing quote, or has an invalid character"
            )),
        }
    }
}
