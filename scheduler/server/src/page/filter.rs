//! Search, sorting and pagination of lists, so that a browser never loads a whole large cluster.

use super::routes::Query;
use std::cmp::Reverse;

/// Rows per page.
pub(super) const PAGE_ROWS: usize = 50;

/// The search terms, filters, sort order and offset of a list request.
pub(super) struct ListFilter {
    /// All of these words must match.
    words: Vec<String>,
    /// Whether a word could be a job id.
    pub(super) has_number: bool,
    pub(super) state: String,
    /// Only the caller's jobs.
    pub(super) mine: bool,
    /// Only jobs that were submitted or finished in this many last hours.
    pub(super) hours: Option<u64>,
    /// The name of the column to sort by. Empty for the list's default order.
    pub(super) sort: String,
    descending: bool,
    pub(super) from: usize,
}

impl ListFilter {
    pub(super) fn of(query: &Query) -> Self {
        let words: Vec<String> = query.text("find").split_whitespace().map(str::to_lowercase).collect();
        let has_number = words.iter().any(|word| word.ends_with(|c: char| c.is_ascii_digit() || c == ']'));
        Self {
            words,
            has_number,
            state: query.text("state").to_owned(),
            mine: !query.text("mine").is_empty(),
            hours: query.number("hours"),
            sort: query.text("sort").trim_start_matches('-').to_owned(),
            descending: query.text("sort").starts_with('-'),
            from: query.number("from").unwrap_or(0),
        }
    }

    pub(super) fn has_words(&self) -> bool {
        !self.words.is_empty()
    }

    /// Sorts rows in the requested direction. Equal rows keep their order.
    pub(super) fn sort_by_key<T, K: Ord>(&self, rows: &mut [T], key: impl Fn(&T) -> K) {
        match self.descending {
            true => rows.sort_by_cached_key(|row| Reverse(key(row))),
            false => rows.sort_by_cached_key(key),
        }
    }

    pub(super) fn finds(&self, texts: &[&str]) -> bool {
        let has = |word: &String| texts.iter().any(|text| contains(text, word));
        self.words.iter().all(has)
    }
}

/// Case-insensitive search for a lower-case word. It avoids allocation, because each request
/// searches tens of thousands of strings.
fn contains(text: &str, word: &str) -> bool {
    if text.is_ascii() && word.is_ascii() {
        let (text, word) = (text.as_bytes(), word.as_bytes());
        return word.is_empty() || text.windows(word.len()).any(|part| part.eq_ignore_ascii_case(word));
    }
    text.to_lowercase().contains(word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_is_case_insensitive() {
        assert!(contains("Train-GPT", "gpt") && contains("", "") && contains("ÄRGER", "ärger"));
        assert!(!contains("gp", "gpt") && !contains("Train", "é"));
    }
}
