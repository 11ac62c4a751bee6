//! The file names of a data set with several parts. This module does no I/O.

use std::path::PathBuf;

/// The file of one of several parts.
pub(super) fn part(part: u64, parts: u64) -> String {
    format!("{part}-of-{parts}.records")
}

fn parse(name: &str) -> Option<(u64, u64)> {
    let (number, parts) = name.strip_suffix(".records")?.split_once("-of-")?;
    let found = (number.parse().ok()?, parts.parse().ok()?);
    (found.0 < found.1 && part(found.0, found.1) == name).then_some(found)
}

/// The data set's files among a directory's entries, in order.
pub(super) fn parts(names: Vec<String>) -> Result<Vec<PathBuf>, String> {
    let mut ours: Vec<(u64, u64)> = names.iter().filter_map(|name| parse(name)).collect();
    ours.sort_unstable();
    if let Some(&(_, parts)) = ours.first() {
        if let Some((_, other)) = ours.iter().find(|found| found.1 != parts) {
            return Err(format!("contains parts of two data sets: one has {parts} parts, the other {other}"));
        }
        if let Some(missing) = (0..parts).find(|number| ours.binary_search(&(*number, parts)).is_err()) {
            return Err(format!("part {missing} of {parts} is missing: its writer did not finish"));
        }
        return Ok(ours.iter().map(|found| part(found.0, parts).into()).collect());
    }
    let mut ffrecord: Vec<PathBuf> =
        names.into_iter().filter(|name| name.ends_with(".ffr")).map(Into::into).collect();
    ffrecord.sort_unstable();
    if ffrecord.is_empty() { Err("contains no packed samples".into()) } else { Ok(ffrecord) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(names: &[&str]) -> Result<Vec<PathBuf>, String> {
        parts(names.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn all_parts_or_none() {
        let eleven: Vec<String> = (0..11).rev().map(|number| part(number, 11)).collect();
        let right: Vec<PathBuf> = eleven.iter().rev().map(Into::into).collect();
        assert_eq!(
            parts([eleven, vec!["0-of-11.records.12.new".into(), "a.ffr".into()]].concat()),
            Ok(right)
        );
        for (names, what) in [
            (&["0-of-2.records"][..], "part 1 of 2 is missing"),
            (&["1-of-2.records"], "part 0 of 2 is missing"),
            (&["0-of-3.records", "2-of-3.records"], "part 1 of 3 is missing"),
            (&["0-of-1.records", "0-of-2.records", "1-of-2.records"], "two data sets"),
            (&["00-of-1.records", "notes"], "no packed samples"),
        ] {
            assert!(found(names).unwrap_err().contains(what), "{names:?}");
        }
        assert_eq!(found(&["b.ffr", "a.ffr", "meta"]), Ok(vec!["a.ffr".into(), "b.ffr".into()]));
    }
}
