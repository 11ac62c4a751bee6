//! The rule for a listing that takes several calls, and so is not atomic.

use super::history::Time;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// When the names of one directory existed. No name is used twice.
#[derive(Default)]
pub struct Lifetimes(BTreeMap<String, [Range<Time>; 2]>);

impl Lifetimes {
    /// Records the call that created a name.
    pub fn created(&mut self, name: &str, call: Range<Time>) {
        assert!(self.0.insert(name.into(), [call, Time::MAX..Time::MAX]).is_none(), "{name} is used twice");
    }

    /// Records the call that removed a name.
    pub fn removed(&mut self, name: &str, call: Range<Time>) {
        self.0.get_mut(name).expect("the name was created")[1] = call;
    }

    /// A name that exists throughout must appear exactly once, and one that is absent throughout must not appear.
    pub fn check(&self, listed: &[String], during: &Range<Time>) -> Result<(), String> {
        let mut seen = BTreeSet::new();
        for name in listed {
            if !seen.insert(name) {
                return Err(format!("{name} is listed twice"));
            }
            if self
                .0
                .get(name)
                .is_none_or(|[created, removed]| created.start > during.end || removed.end < during.start)
            {
                return Err(format!("{name} is listed, but did not exist"));
            }
        }
        let lasting = self
            .0
            .iter()
            .filter(|(_, [created, removed])| created.end < during.start && removed.start > during.end);
        lasting
            .map(|(name, _)| name)
            .find(|name| !seen.contains(name))
            .map_or(Ok(()), |name| Err(format!("{name} is not listed")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_change_during_a_listing_are_optional() {
        let mut names = Lifetimes::default();
        ["kept", "gone", "going"].into_iter().for_each(|name| names.created(name, 0..1));
        names.removed("gone", 2..3);
        names.removed("going", 4..6);
        let fits = |listed: &str| {
            names.check(&listed.split(' ').map(String::from).collect::<Vec<_>>(), &(5..9)).is_ok()
        };
        assert!(fits("kept") && fits("going kept"));
        assert!(!["going", "kept kept", "kept gone", "kept other"].into_iter().any(fits));
    }
}
