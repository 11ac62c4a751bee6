//! The mutual exclusion check for locks.

use super::history::Time;

/// A period in which a program held an exclusive lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hold {
    /// The locked file.
    pub inode: u64,
    /// Where the program ran.
    pub node: u32,
    /// Which program.
    pub program: u32,
    /// When the lock call returned.
    pub from: Time,
    /// When the unlock call began.
    pub to: Time,
}

/// Finds two overlapping holds of one lock.
pub fn overlapping_holds(holds: &[Hold]) -> Option<[Hold; 2]> {
    let mut holds = holds.to_vec();
    holds.sort_unstable_by_key(|hold| (hold.inode, hold.from));
    // The earlier hold that ended last.
    let mut last: Option<Hold> = None;
    for hold in holds.into_iter().filter(|hold| hold.from < hold.to) {
        match last {
            Some(last) if last.inode == hold.inode && last.to > hold.from => return Some([last, hold]),
            _ => last = Some(hold),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_holds_are_found() {
        let hold = |inode, program, from, to| Hold { inode, node: 0, program, from, to };
        let one_after_the_other = [hold(1, 1, 5, 9), hold(1, 2, 0, 5), hold(2, 2, 6, 8), hold(1, 2, 9, 12)];
        assert_eq!(overlapping_holds(&one_after_the_other), None);
        let both = [hold(2, 1, 0, 50), hold(1, 1, 0, 10), hold(1, 2, 9, 12)];
        assert_eq!(overlapping_holds(&both), Some([both[1], both[2]]));
    }
}
