//! The canonical tree over more leaves than ranks: each rank's leaves and partial results.
//!
//! With gradient accumulation, each microbatch is a leaf. The tree over all leaves is that of
//! [`crate::kernels`], whatever the number of ranks. A rank owns consecutive leaves, sums each
//! complete subtree of them, and contributes one partial result per subtree:
//!
//! ```text
//! 8 leaves, 2 ranks: (0+1)+(2+3) | (4+5)+(6+7)         one each
//! 8 leaves, 3 ranks:  0+1, 2 | 3, 4+5 | 6+7            up to two each
//! ```

use std::ops::Range;

/// The number of leaves, and the number of ranks that share them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Leaves {
    pub(crate) number: u32,
    pub(crate) ranks: u32,
}

/// The number of leaves under the left child of a node with `leaves` leaves, where `leaves` > 1.
fn left(leaves: u32) -> u32 {
    leaves.next_power_of_two() / 2
}

impl Leaves {
    /// The leaves of a rank. The counts of two ranks differ by at most one.
    pub(crate) fn of(self, rank: u32) -> Range<u32> {
        let first = |rank: u32| (u64::from(rank) * u64::from(self.number)).div_ceil(self.ranks.into()) as u32;
        first(rank)..first(rank + 1)
    }

    /// The maximal subtrees whose leaves all belong to `rank`, in order.
    pub(crate) fn subtrees(self, rank: u32) -> Vec<Range<u32>> {
        fn visit(node: Range<u32>, mine: &Range<u32>, found: &mut Vec<Range<u32>>) {
            if node.end <= mine.start || mine.end <= node.start {
                return;
            }
            if mine.start <= node.start && node.end <= mine.end {
                return found.push(node);
            }
            let middle = node.start + left(node.end - node.start);
            visit(node.start..middle, mine, found);
            visit(middle..node.end, mine, found);
        }
        let mut found = Vec::new();
        visit(0..self.number, &self.of(rank), &mut found);
        found
    }

    /// The combination order of all partial results: after pushing result i on a stack, merge the
    /// top two entries `joins[i]` times.
    pub(crate) fn joins(self) -> Vec<u32> {
        fn visit(node: Range<u32>, parts: &[Range<u32>], joins: &mut Vec<u32>) {
            if parts[joins.len()] == node {
                return joins.push(0);
            }
            let middle = node.start + left(node.end - node.start);
            visit(node.start..middle, parts, joins);
            visit(middle..node.end, parts, joins);
            *joins.last_mut().expect("both children have parts") += 1;
        }
        let parts: Vec<_> = (0..self.ranks).flat_map(|rank| self.subtrees(rank)).collect();
        let mut joins = Vec::with_capacity(parts.len());
        visit(0..self.number, &parts, &mut joins);
        joins
    }

    /// Whether each rank has one partial result, and they combine as in an ordinary reduction.
    pub(crate) fn is_tree_of_ranks(self) -> bool {
        (0..self.ranks).all(|rank| self.subtrees(rank).len() == 1)
            && self.joins() == Self { number: self.ranks, ..self }.joins()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The canonical tree by its definition, as text.
    fn tree(leaves: Range<u32>) -> String {
        let n = leaves.end - leaves.start;
        if n == 1 {
            return leaves.start.to_string();
        }
        let mut left = 1;
        while left * 2 < n {
            left *= 2;
        }
        let middle = leaves.start + left;
        format!("({}+{})", tree(leaves.start..middle), tree(middle..leaves.end))
    }

    #[test]
    fn every_way_to_divide_the_leaves_evaluates_the_same_tree() {
        for number in 1..=70 {
            for ranks in 1..=20 {
                let leaves = Leaves { number, ranks };
                let parts: Vec<_> = (0..ranks).flat_map(|rank| leaves.subtrees(rank)).collect();
                let mut stack: Vec<String> = Vec::new();
                for (part, joins) in parts.iter().zip(leaves.joins()) {
                    stack.push(tree(part.clone()));
                    for _ in 0..joins {
                        let (right, left) = (stack.pop().unwrap(), stack.pop().unwrap());
                        stack.push(format!("({left}+{right})"));
                    }
                }
                assert_eq!(stack, [tree(0..number)], "{leaves:?}");
            }
        }
    }

    #[test]
    fn leaves_are_divided_evenly() {
        for number in 1..=70 {
            for ranks in 1..=20 {
                let leaves = Leaves { number, ranks };
                let sizes: Vec<u32> = (0..ranks).map(|rank| leaves.of(rank).len() as u32).collect();
                assert_eq!(sizes.iter().sum::<u32>(), number);
                assert!(
                    sizes.iter().all(|&n| n == number / ranks || n == number.div_ceil(ranks)),
                    "{sizes:?}"
                );
                assert!((0..ranks).all(|rank| leaves.subtrees(rank).len() <= 12), "{leaves:?}");
            }
        }
    }

    #[test]
    fn powers_of_two_need_nothing_special() {
        let plain = |number, ranks| Leaves { number, ranks }.is_tree_of_ranks();
        for (number, ranks) in
            [(1, 1), (7, 1), (8, 1), (8, 2), (8, 4), (8, 8), (3, 3), (12, 3), (24, 6), (7, 4)]
        {
            assert!(plain(number, ranks), "{number} leaves on {ranks} ranks");
        }
        for (number, ranks) in [(8, 3), (8, 6), (6, 2), (2, 3), (9, 3)] {
            assert!(!plain(number, ranks), "{number} leaves on {ranks} ranks");
        }
    }
}
