//! Removal of credentials from the texts of a bug report: those that this machine has, and whatever looks like one.

use firefly_types::ClusterSecret;
use std::ffi::OsString;

const MASK: &str = "[redacted]";
/// Shorter values would mask ordinary words.
const MIN_SECRET_CHARS: usize = 8;
/// Secrets have 64 hexadecimal digits. Cluster IDs have 32, and are kept.
const MIN_HEX_SECRET_CHARS: usize = 40;
/// A value is masked if its name contains one of these.
const SECRET_NAMES: [&str; 8] =
    ["secret", "token", "password", "passwd", "credential", "authorization", "_key", "signature"];
/// Names with this ending hold a path.
const PATH_SUFFIX: &str = "_file";

/// A filter for text that leaves the cluster.
#[derive(Clone, Default)]
pub struct Redactor {
    known: Vec<String>,
}

impl Redactor {
    pub(crate) fn add_secret(&mut self, secret: &ClusterSecret) {
        [secret.to_text(), secret.to_hex(), secret.bearer_token()].iter().for_each(|text| self.add(text));
    }

    /// Adds the content of a password file, or the secret values of a file with `name = value` lines.
    pub(crate) fn add_file(&mut self, text: &str) {
        for line in text.lines().filter(|line| !line.starts_with('[')) {
            self.add(line);
            if let Some((_, value)) = line.split_once('=').filter(|(name, _)| is_secret_name(name.trim())) {
                self.add(value.trim().trim_matches('"'));
            }
        }
    }

    pub(crate) fn add_environment(&mut self, variables: impl Iterator<Item = (OsString, OsString)>) {
        for (_, value) in variables.filter(|(name, _)| is_secret_name(&name.to_string_lossy())) {
            self.add(&value.to_string_lossy());
        }
    }

    fn add(&mut self, value: &str) {
        if value.trim().len() >= MIN_SECRET_CHARS {
            self.known.push(value.trim().to_owned());
        }
    }

    /// The text with each credential replaced by a mask.
    pub fn redact(&self, text: &str) -> String {
        let text = self.known.iter().fold(text.to_owned(), |text, secret| text.replace(secret, MASK));
        text.split_inclusive('\n').map(|line| mask_words(&mask_urls(line))).collect()
    }

    /// Redacts every string in a JSON value.
    pub fn redact_json(&self, value: &mut serde_json::Value) {
        match value {
            serde_json::Value::String(text) => *text = self.redact(text),
            serde_json::Value::Array(items) => items.iter_mut().for_each(|item| self.redact_json(item)),
            serde_json::Value::Object(fields) => {
                fields.values_mut().for_each(|field| self.redact_json(field))
            }
            _ => {}
        }
    }
}

fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    SECRET_NAMES.iter().any(|word| name.contains(word)) && !name.ends_with(PATH_SUFFIX)
}

/// Keeps only the scheme and host of each URL. A webhook's credential is its path.
fn mask_urls(mut rest: &str) -> String {
    let mut masked = String::new();
    while let Some((before, after)) = rest.split_once("://") {
        let end = after.find(|c: char| c.is_whitespace() || "\"'`".contains(c)).unwrap_or(after.len());
        // A password may contain a slash, so everything up to the last @ is dropped first.
        let (has_user, url) =
            after[..end].rsplit_once('@').map_or((false, &after[..end]), |(_, url)| (true, url));
        let is_in_path = after[..end].find(['/', '?']).is_some_and(|at| at < end - url.len());
        let (host, path) = url.split_at(url.find(['/', '?', '#']).unwrap_or(url.len()));
        masked.extend([before, "://"]);
        match (is_in_path, has_user) {
            (true, _) => masked.push_str(MASK),
            (false, true) => masked.extend([MASK, "@", host]),
            (false, false) => masked.push_str(host),
        }
        if !is_in_path && path.len() > 1 {
            masked.extend(["/", MASK]);
        }
        rest = &after[end..];
    }
    masked + rest
}

/// Masks tokens, keys and long hexadecimal numbers, and the rest of the line after a secret's name.
fn mask_words(line: &str) -> String {
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    let (mut masked, mut rest) = (String::new(), line);
    while let Some(start) = rest.find(is_word) {
        let (before, from_word) = rest.split_at(start);
        let (word, after) = from_word.split_at(from_word.find(|c| !is_word(c)).unwrap_or(from_word.len()));
        masked.extend([before, if is_credential(word) { MASK } else { word }]);
        // `token: …` in a sentence is no assignment, but `"token": …` is one.
        let is_assigned =
            after.trim_start().starts_with('=') || after.trim_start_matches('\\').starts_with("\":");
        if (is_assigned && is_secret_name(word)) || word == "Bearer" {
            masked.extend([" ", MASK, if line.ends_with('\n') { "\n" } else { "" }]);
            return masked;
        }
        rest = after;
    }
    masked + rest
}

fn is_credential(word: &str) -> bool {
    // Firefly's tokens and keys start with `ff`, a letter and `_`.
    let is_ours =
        matches!(word.as_bytes(), [b'f', b'f', _, b'_', rest @ ..] if rest.len() >= 2 * MIN_SECRET_CHARS);
    let is_aws = word.len() == 20 && (word.starts_with("AKIA") || word.starts_with("ASIA"));
    is_ours
        || is_aws
        || word.split(|c: char| !c.is_ascii_hexdigit()).any(|run| run.len() >= MIN_HEX_SECRET_CHARS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn planted_credentials_are_removed() {
        let secret = ClusterSecret::generate();
        let mut redactor = Redactor::default();
        redactor.add_secret(&secret);
        redactor.add_file("[default]\naws_secret_access_key = PLANTED/from+file\nregion = eu-central-1\n");
        redactor.add_file("PLANTED=password");
        redactor.add_environment([("AWS_SESSION_TOKEN".into(), "PLANTED-variable".into())].into_iter());
        for line in [
            "signing with PLANTED/from+file, PLANTED=password and PLANTED-variable failed",
            "token fft_PLANTED0123456789abcdef and ffj_PLANTED-0123456789abcdef",
            "cannot post to https://hooks.example.org/services/PLANTED: timeout",
            "url=\"https://example.org?key=PLANTED\" https://user:PLANTED@example.org https://u:PLANTED/x@example.org",
            "https://example.org/a@PLANTED/b",
            "HF_TOKEN=PLANTED other",
            "env: {\"WANDB_API_KEY\": \"PLANTED with spaces\"}",
            "authorization: Bearer PLANTED",
            "key id AKIAPLANTED012345678",
        ] {
            let redacted = redactor.redact(&format!("{line}\nnext"));
            assert!(!redacted.contains("PLANTED") && redacted.ends_with("\nnext"), "{redacted}");
        }
        let foreign = ClusterSecret::generate().to_hex();
        assert_eq!(
            redactor.redact(&format!("{} x{foreign}", secret.bearer_token())),
            "[redacted] [redacted]"
        );
    }

    #[test]
    fn ordinary_text_is_kept() {
        let text = "cluster_id = \"0123456789abcdef0123456789abcdef\"\nsecret_file = \"/etc/firefly/secret\"\n\
                    invalid token: größer at https://10.0.0.1:7501 in eu-central-1 :// \n";
        let mut redactor = Redactor::default();
        redactor.add_file("region = eu-central-1\n");
        assert_eq!(redactor.redact(text), text);
    }

    proptest::proptest! {
        #[test]
        fn any_text_is_accepted(text in "([a-fé@/?#:=\" \n]|://|token)*") {
            Redactor::default().redact(&text);
        }
    }
}
