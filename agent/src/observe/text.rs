//! Text from a job on its way into a report.

use scheduler_job::Masker;

pub(super) const MAX_NAME_BYTES: usize = 255;
pub(super) const MAX_LINE_BYTES: usize = 1_024;
const MAX_TRACEBACK_BYTES: usize = 8 << 10;

/// The probe may have cut the text within a secret, so the start of one at its end is masked too.
fn mask(masker: &Masker, text: &str) -> String {
    let mut masker = masker.clone();
    let mut masked = String::from_utf8_lossy(&masker.push(text.as_bytes())).into_owned();
    if !masker.finish().is_empty() && !masked.ends_with("***") {
        masked.push_str("***");
    }
    masked
}

/// One line without secrets or control characters. It is masked first, because a shortened secret is not recognised.
pub(super) fn line(masker: &Masker, text: &str, max_bytes: usize) -> String {
    let mut text = mask(masker, text).replace(char::is_control, " ");
    text.truncate(text.floor_char_boundary(max_bytes));
    text
}

/// The end of a traceback, without secrets or control characters other than line breaks.
pub(super) fn traceback(masker: &Masker, text: &str) -> String {
    let text = mask(masker, text).replace(|c: char| c.is_control() && c != '\n', " ");
    text[text.ceil_char_boundary(text.len().saturating_sub(MAX_TRACEBACK_BYTES))..].to_owned()
}

/// Whether a Python source file belongs to the interpreter, an installed package or the probe.
pub(super) fn is_library(file: &str) -> bool {
    let parts = ["/site-packages/", "/dist-packages/", "/lib/python3", "/lib64/python3", "_firefly_probe/"];
    file.starts_with("<frozen ") || parts.iter().any(|part| file.contains(part))
}

#[cfg(test)]
mod tests {
    use super::*;
    use scheduler_job::variables::JOB_SECRET;

    #[test]
    fn a_secret_is_masked_before_the_text_is_shortened() {
        let masker = Masker::for_text(&[(JOB_SECRET.into(), "0123456789".into())].into());
        assert_eq!(line(&masker, "\x1b[m\n0123456789 é", 9), " [m *** ");
        let long = format!("0123456789{}\nend", "x".repeat(MAX_TRACEBACK_BYTES - 8));
        assert!(traceback(&masker, &long).starts_with("***x"));
        assert_eq!(line(&masker, "token 01234567", 99), "token ***");
    }
}
