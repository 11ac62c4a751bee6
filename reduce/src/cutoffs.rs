//! Which algorithm carries out a collective between nodes, by size: a measured table with defaults.
//!
//! The table is text, one line per row, so that it can be read, edited and diffed:
//!
//! ```text
//! all_reduce gather 16384        up to this many bytes; every rank gathers all inputs and reduces
//! all_reduce ring max 16         where the group is not deterministic and has up to this many nodes
//! all_reduce tree max            where it is not deterministic
//! all_reduce direct max          elsewhere
//! broadcast tree max
//! ```
//!
//! The first row counts that holds the size and the nodes, and whose algorithm the group may use. A collective
//! without rows has the default ones. On one line (for a rank's card) the rows are separated by `;`.

use crate::perf::Collective;
use std::fmt;
use std::str::FromStr;

/// How a collective between n nodes, or n ranks that share no memory, is carried out. Costs are for S
/// bytes, each way on the busiest member's link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Algorithm {
    /// Who wants the result gets every input and reduces: one round, (n-1) S.
    Gather,
    /// Recursive doubling: log2 n rounds of S.
    Doubling,
    /// Halving and doubling, pairs matched to the tree: 2 log2 n rounds, 2 (n-1)/n S.
    Halving,
    /// Each member reduces its slice and gives it to whoever wants it: two rounds, 2 (n-1)/n S.
    /// Broadcast: the root sends to each, one round, (n-1) S.
    Direct,
    /// One binomial tree: log2 n rounds, up to S log2 n.
    Binomial,
    /// Chunks go along the canonical tree, each to the top of its own, and back: about 2 log2 n steps, 2 S.
    Fold,
    /// Slices go round, reduced on the way, and round again: 2 (n-1) steps, 2 (n-1)/n S.
    Ring,
    /// Two binary trees, each for half of the data, in which each member is a leaf of one: about
    /// 2 log2 n steps, 2 S; for a broadcast log2 n and S.
    Tree,
}

impl Algorithm {
    /// All of them.
    pub const ALL: [Self; 8] = [
        Self::Gather,
        Self::Doubling,
        Self::Halving,
        Self::Direct,
        Self::Binomial,
        Self::Fold,
        Self::Ring,
        Self::Tree,
    ];

    /// Those that `collective` may be carried out by; none where there is no choice.
    pub fn of(collective: Collective) -> &'static [Self] {
        match collective {
            Collective::AllReduce => {
                const {
                    &[
                        Self::Gather,
                        Self::Doubling,
                        Self::Halving,
                        Self::Direct,
                        Self::Fold,
                        Self::Ring,
                        Self::Tree,
                    ]
                }
            }
            Collective::Reduce => &[Self::Gather, Self::Binomial, Self::Direct],
            Collective::Broadcast => &[Self::Direct, Self::Binomial, Self::Tree],
            _ => &[],
        }
    }

    /// Whether the bits of `collective`'s result do not depend on places in the group: the canonical
    /// tree is evaluated, or nothing is reduced.
    pub fn is_deterministic(self, collective: Collective) -> bool {
        collective != Collective::AllReduce || !matches!(self, Self::Ring | Self::Tree)
    }

    /// As in the table.
    pub fn name(self) -> &'static str {
        match self {
            Self::Gather => "gather",
            Self::Doubling => "doubling",
            Self::Halving => "halving",
            Self::Direct => "direct",
            Self::Binomial => "binomial",
            Self::Fold => "fold",
            Self::Ring => "ring",
            Self::Tree => "tree",
        }
    }
}

impl fmt::Display for Algorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// One row of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cutoff {
    /// Which collective.
    pub collective: Collective,
    pub algorithm: Algorithm,
    /// Up to this many bytes of message; `usize::MAX`: all.
    pub most: usize,
    /// In groups on up to this many nodes; `usize::MAX`: in all.
    pub nodes: usize,
}

/// The table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cutoffs {
    /// Those of one collective stand together, sizes ascending.
    rows: Vec<Cutoff>,
}

/// The collectives that the table is about.
pub(crate) const TUNED: [Collective; 3] = [Collective::AllReduce, Collective::Reduce, Collective::Broadcast];

const fn row(collective: Collective, algorithm: Algorithm, most: usize) -> Cutoff {
    Cutoff { collective, algorithm, most, nodes: usize::MAX }
}

/// A row for groups on up to so many nodes.
const fn few(nodes: usize, collective: Collective, algorithm: Algorithm, most: usize) -> Cutoff {
    Cutoff { collective, algorithm, most, nodes }
}

/// For a few nodes: rounded from what `tests/bench/links.py --tune` measures over four nodes with links of
/// 1 Gbit/s. Up to how many nodes a ring pays is from [`crate::model`]. `ff reduce perf --tune` measures the nodes at hand.
const DEFAULT: [Cutoff; 10] = [
    row(Collective::AllReduce, Algorithm::Gather, 4 << 10),
    row(Collective::AllReduce, Algorithm::Doubling, 64 << 10),
    few(16, Collective::AllReduce, Algorithm::Ring, usize::MAX),
    row(Collective::AllReduce, Algorithm::Tree, usize::MAX),
    row(Collective::AllReduce, Algorithm::Direct, usize::MAX),
    row(Collective::Reduce, Algorithm::Gather, 4 << 10),
    row(Collective::Reduce, Algorithm::Binomial, 16 << 10),
    row(Collective::Reduce, Algorithm::Direct, usize::MAX),
    row(Collective::Broadcast, Algorithm::Binomial, 16 << 10),
    row(Collective::Broadcast, Algorithm::Tree, usize::MAX),
];

impl Default for Cutoffs {
    fn default() -> Self {
        Self { rows: DEFAULT.to_vec() }
    }
}

impl Cutoffs {
    /// A table from its rows; collectives without any get the default ones.
    pub fn new(rows: Vec<Cutoff>) -> Result<Self, String> {
        let mut all = Vec::new();
        for collective in TUNED {
            let mine: Vec<Cutoff> = rows.iter().copied().filter(|r| r.collective == collective).collect();
            let Some(last) = mine.last() else {
                all.extend(DEFAULT.iter().filter(|r| r.collective == collective));
                continue;
            };
            let grows = |pair: &[Cutoff]| {
                let fallback = pair[0].nodes < usize::MAX || !pair[0].algorithm.is_deterministic(collective);
                pair[0].most < pair[1].most || fallback && pair[0].most == pair[1].most
            };
            if !mine.windows(2).all(grows) {
                return Err(format!("{collective}: sizes must increase from row to row"));
            }
            if last.most != usize::MAX
                || last.nodes != usize::MAX
                || !last.algorithm.is_deterministic(collective)
            {
                return Err(format!(
                    "{collective}: the last row must end in \"max\" and name an algorithm for deterministic groups"
                ));
            }
            all.extend(mine);
        }
        match rows.iter().find(|r| !Algorithm::of(r.collective).contains(&r.algorithm)) {
            Some(wrong) => Err(format!("{} has no algorithm {}", wrong.collective, wrong.algorithm)),
            None => Ok(Self { rows: all }),
        }
    }

    /// One algorithm for all sizes of every collective that has it: for measuring and for tests.
    pub fn always(algorithm: Algorithm) -> Self {
        let having = TUNED.into_iter().filter(|c| Algorithm::of(*c).contains(&algorithm));
        let rows = having.flat_map(|collective| {
            let fallback = (!algorithm.is_deterministic(collective)).then_some(Algorithm::Direct);
            [Some(algorithm), fallback].into_iter().flatten().map(move |a| row(collective, a, usize::MAX))
        });
        Self::new(rows.collect()).expect("each collective ends with a row for all")
    }

    /// The algorithm for a message of `bytes` in a group on `nodes` nodes. Where it cannot be had (halving needs a power of two of
    /// members; partial results must not be larger than elements to travel), direct exchange takes its
    /// place.
    pub fn choose(
        &self,
        collective: Collective,
        bytes: usize,
        nodes: usize,
        deterministic: bool,
    ) -> Algorithm {
        let fits = |r: &&Cutoff| {
            r.collective == collective
                && bytes <= r.most
                && nodes <= r.nodes
                && (!deterministic || r.algorithm.is_deterministic(collective))
        };
        self.rows.iter().find(fits).map_or(Algorithm::Direct, |r| r.algorithm)
    }

    /// The rows.
    pub fn rows(&self) -> &[Cutoff] {
        &self.rows
    }

    /// The table as a file's text.
    pub fn to_file(&self) -> String {
        format!(
            "# Algorithms of firefly-reduce between nodes, by message size in bytes.\n{}\n",
            self.to_string().replace(';', "\n")
        )
    }
}

impl fmt::Display for Cutoffs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, Cutoff { collective, algorithm, most, nodes }) in self.rows.iter().enumerate() {
            let separator = if i > 0 { ";" } else { "" };
            write!(f, "{separator}{collective} {algorithm} ")?;
            if *most == usize::MAX {
                f.write_str("max")?
            } else {
                write!(f, "{most}")?
            }
            if *nodes < usize::MAX {
                write!(f, " {nodes}")?;
            }
        }
        Ok(())
    }
}

impl FromStr for Cutoffs {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut rows = Vec::new();
        for line in text.split(['\n', ';']) {
            let line = line.split('#').next().unwrap_or_default();
            let words: Vec<&str> = line.split_whitespace().collect();
            match words[..] {
                [] => {}
                [collective, algorithm, most, ref nodes @ ..] if nodes.len() <= 1 => {
                    let collective: Collective = collective.parse()?;
                    let known = Algorithm::of(collective);
                    let found = known.iter().find(|a| a.name() == algorithm).ok_or_else(|| {
                        let known: Vec<_> = known.iter().map(|a| a.name()).collect();
                        format!("{collective} has no algorithm {algorithm:?}; it has: {}", known.join(", "))
                    })?;
                    let most = match most {
                        "max" => usize::MAX,
                        _ => most.parse().map_err(|_| format!("{most:?} is not a number of bytes"))?,
                    };
                    let nodes = match nodes {
                        [nodes] => {
                            nodes.parse().map_err(|_| format!("{nodes:?} is not a number of nodes"))?
                        }
                        _ => usize::MAX,
                    };
                    rows.push(few(nodes, collective, *found, most));
                }
                _ => return Err(format!("{line:?} is not \"COLLECTIVE ALGORITHM BYTES [NODES]\"")),
            }
        }
        if rows.is_empty() {
            return Err("the table is empty".into());
        }
        Self::new(rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Collective::{AllReduce, Broadcast};

    #[test]
    fn a_table_round_trips_and_chooses() {
        let table: Cutoffs = "# measured\nall_reduce gather 100\n\nall_reduce ring 1000 # where allowed\n\
                              all_reduce halving 1000\nall_reduce direct max\n"
            .parse()
            .unwrap();
        assert_eq!(table.to_string().parse(), Ok(table.clone()));
        assert_eq!(table.to_file().parse(), Ok(table.clone()));
        assert_eq!(table.choose(AllReduce, 100, 4, false), Algorithm::Gather);
        assert_eq!(table.choose(AllReduce, 101, 4, false), Algorithm::Ring);
        assert_eq!(table.choose(AllReduce, 101, 4, true), Algorithm::Halving);
        assert_eq!(table.choose(AllReduce, usize::MAX, 4, false), Algorithm::Direct);
        // What the table does not speak of stays as it is.
        assert_eq!(table.choose(Broadcast, 1 << 30, 4, true), Algorithm::Tree);
        let table: Cutoffs = "all_reduce direct max 16\nall_reduce fold max".parse().unwrap();
        assert_eq!(table.to_string().parse(), Ok(table.clone()));
        assert_eq!(
            [16, 17].map(|n| table.choose(AllReduce, 9, n, true)),
            [Algorithm::Direct, Algorithm::Fold]
        );
    }

    #[test]
    fn no_table_gives_a_deterministic_group_an_algorithm_that_is_not() {
        for algorithm in Algorithm::ALL {
            for collective in TUNED {
                let table = Cutoffs::always(algorithm);
                let chosen = table.choose(collective, 1 << 20, 4, true);
                assert!(chosen.is_deterministic(collective), "{collective} {algorithm}");
                if Algorithm::of(collective).contains(&algorithm) {
                    assert_eq!(table.choose(collective, 1 << 20, 4, false), algorithm);
                }
            }
        }
    }

    #[test]
    fn a_wrong_table_is_refused_with_a_reason() {
        for (text, reason) in [
            ("", "empty"),
            ("all_reduce gather 10", "last row"),
            ("all_reduce direct max 16", "last row"),
            ("all_reduce direct max few", "not a number"),
            ("all_reduce ring max", "last row"),
            ("all_reduce gather 10\nall_reduce halving 10\nall_reduce direct max", "must increase"),
            ("all_reduce swing max", "no algorithm"),
            ("broadcast ring max", "no algorithm"),
            ("all_gather direct max", "no algorithm"),
            ("all_reduce gather ten", "not a number"),
            ("hypercube tree max", "unknown collective"),
            ("all_reduce max", "is not"),
        ] {
            let error = text.parse::<Cutoffs>().unwrap_err();
            assert!(error.contains(reason), "{text:?}: {error}");
        }
    }
}
