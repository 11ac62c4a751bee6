//! The identity of a rank, which is also the name of its directory.

/// One rank of one attempt of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    pub(crate) job: u64,
    pub(crate) epoch: u32,
    pub(crate) rank: u32,
}

impl std::fmt::Display for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "j{}.a{}.r{}", self.job, self.epoch, self.rank)
    }
}

impl Key {
    /// The name of the attempt, such as `j3.a1`.
    pub(crate) fn attempt(&self) -> String {
        format!("j{}.a{}", self.job, self.epoch)
    }

    pub(crate) fn parse(name: &str) -> Option<Self> {
        let mut parts = name.split('.');
        let key = Key {
            job: parts.next()?.strip_prefix('j')?.parse().ok()?,
            epoch: parts.next()?.strip_prefix('a')?.parse().ok()?,
            rank: parts.next()?.strip_prefix('r')?.parse().ok()?,
        };
        (key.to_string() == name).then_some(key)
    }
}
