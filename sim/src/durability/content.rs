//! The contents that a file may have.

use super::{Rule, Violation};
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// One version after acknowledged operations; several after a failed operation or a restore, until a read decides.
///
/// Each byte may come from any version. All versions have the greatest possible length.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Content {
    versions: Vec<Arc<Vec<u8>>>,
    min_length: usize,
}

impl Content {
    pub(super) fn new(bytes: Vec<u8>) -> Self {
        Self { min_length: bytes.len(), versions: vec![Arc::new(bytes)] }
    }

    /// The greatest possible length.
    pub(super) fn length(&self) -> usize {
        self.versions[0].len()
    }

    fn lengths(&self) -> RangeInclusive<usize> {
        self.min_length..=self.length()
    }

    pub(super) fn version_count(&self) -> usize {
        self.versions.len()
    }

    fn update(&mut self, change: impl Fn(&mut Vec<u8>)) {
        self.versions.iter_mut().for_each(|version| change(Arc::make_mut(version)));
        self.versions.sort();
        self.versions.dedup();
    }

    pub(super) fn set_length(&mut self, length: usize) {
        self.update(|version| version.resize(length, 0));
        self.min_length = length;
    }

    pub(super) fn write(&mut self, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        self.set_length(self.length().max(end));
        self.update(|version| version[offset..end].copy_from_slice(bytes));
    }

    pub(super) fn punch(&mut self, offset: usize, length: usize) {
        let end = (offset + length).min(self.length());
        self.update(|version| version[offset.min(end)..end].fill(0));
    }

    /// Also permits the bytes of `other`, within this content's length.
    pub(super) fn permit_bytes(&mut self, other: &Self) {
        let common = self.length().min(other.length());
        for version in &other.versions {
            self.versions.push(Arc::new([&version[..common], &self.versions[0][common..]].concat()));
        }
        self.update(|_| ());
    }

    /// The offsets at which this content may have a hole and `later` may have data.
    pub(super) fn filled_by(&self, later: &Self) -> Vec<usize> {
        let is_filled = |at: &usize| {
            self.versions.iter().any(|version| version[*at] == 0)
                && later.versions.iter().any(|version| version[*at] != 0)
        };
        (0..self.length().min(later.length())).filter(is_filled).collect()
    }

    /// Also permits zeros at these offsets.
    pub(super) fn permit_zeros(&mut self, offsets: &BTreeSet<usize>) {
        let mut version = self.versions[0].to_vec();
        offsets.range(..version.len()).for_each(|at| version[*at] = 0);
        self.permit_bytes(&Self::new(version));
    }

    /// Also permits the bytes and the lengths of `other`, and any length in between.
    pub(super) fn merge(&mut self, other: &Self) {
        let known = self.length().min(other.length());
        self.update(|version| version.extend(&other.versions[0][known..]));
        self.permit_bytes(other);
        self.min_length = self.min_length.min(other.min_length);
    }

    /// Checks an observed length, which holds from then on.
    pub(super) fn observe_length(&mut self, length: usize) -> Result<(), Violation> {
        if !self.lengths().contains(&length) {
            let detail = format!("the length is {length}, expected {:?}", self.lengths());
            return Err(Violation::new(Rule::AcknowledgedData, detail));
        }
        self.set_length(length);
        Ok(())
    }

    /// Checks observed bytes, which hold from then on. The length was observed before.
    pub(super) fn observe_bytes(&mut self, offset: usize, bytes: &[u8]) -> Result<(), Violation> {
        if let [only] = &self.versions[..]
            && only[offset..offset + bytes.len()] == *bytes
        {
            return Ok(());
        }
        let permitted = |at: usize| self.versions.iter().map(move |version| version[at]);
        let mut wrong =
            (offset..).zip(bytes).filter(|(at, byte)| permitted(*at).all(|known| known != **byte));
        let Some((at, byte)) = wrong.next() else {
            self.write(offset, bytes);
            return Ok(());
        };
        let expected: Vec<u8> = permitted(at).collect();
        // Programs never write a zero.
        let is_hole = expected.iter().all(|byte| *byte == 0);
        let rule = if is_hole { Rule::ZerosInHoles } else { Rule::AcknowledgedData };
        let more = wrong.count();
        Err(Violation::new(
            rule,
            format!("byte {at} is {byte}, expected one of {expected:?}; {more} more are wrong"),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(content: &Content, bytes: &[u8]) -> Result<(), Rule> {
        let mut content = content.clone();
        let checked = content.observe_length(bytes.len()).and_then(|()| content.observe_bytes(0, bytes));
        checked.map_err(|violation| violation.rule)
    }

    #[test]
    fn acknowledged_content_permits_nothing_else() {
        let mut content = Content::new(vec![1, 2]);
        content.write(3, &[4]);
        assert_eq!(verdict(&content, &[1, 2, 0, 4]), Ok(()));
        assert_eq!(verdict(&content, &[1, 2, 0]), Err(Rule::AcknowledgedData));
        assert_eq!(verdict(&content, &[1, 0, 0, 4]), Err(Rule::AcknowledgedData));
        assert_eq!(verdict(&content, &[1, 2, 3, 4]), Err(Rule::ZerosInHoles));
    }

    #[test]
    fn a_shorter_version_does_not_permit_zeros_beyond_its_end() {
        let mut content = Content::new(vec![1, 2, 3]);
        content.permit_bytes(&Content::new(vec![7]));
        assert_eq!(verdict(&content, &[7, 2, 3]), Ok(()));
        assert_eq!(verdict(&content, &[7, 0, 0]), Err(Rule::AcknowledgedData));
        assert_eq!(verdict(&content, &[7]), Err(Rule::AcknowledgedData));
    }

    #[test]
    fn the_first_read_decides_between_versions() {
        let mut content = Content::new(vec![1]);
        content.merge(&Content::new(vec![5, 6, 7]));
        assert_eq!(verdict(&content, &[1]), Ok(()));
        assert_eq!(verdict(&content, &[5, 6, 7]), Ok(()));
        content.observe_length(2).unwrap();
        content.observe_bytes(0, &[1, 6]).unwrap();
        assert_eq!(content, Content::new(vec![1, 6]));
    }
}
