//! The rules that keep a role which has started empty again from replacing the cluster's real one.
//!
//! A reinstalled machine cannot tell its first start from a later one, but the machines that knew the earlier store can.

/// The creation of a role's store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Founding {
    /// Unix time, which identifies it.
    pub time_ms: u64,
    /// An operator has declared that it replaces any other founding.
    pub is_confirmed: bool,
}

impl Founding {
    /// A store without a record of its creation, which is older than every store that has one.
    pub const UNRECORDED: Self = Self { time_ms: 0, is_confirmed: true };

    /// Whether a client that knows this founding may use a server that has `offered`.
    pub fn admits(self, offered: Self) -> bool {
        offered.time_ms == self.time_ms || offered.is_confirmed
    }

    /// Whether a server with this founding must stop, because a client knows `other`. The order matters: a client that
    /// has met only the empty store must not stop the real one.
    pub fn is_superseded_by(self, other: Self) -> bool {
        !other.admits(self) && (other.is_confirmed || other.time_ms < self.time_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_operator_replaces_a_founding() {
        let (first, second) = [1, 2].map(|time_ms| Founding { time_ms, is_confirmed: false }).into();
        let confirmed = Founding { is_confirmed: true, ..second };
        assert!(first.admits(first) && !first.is_superseded_by(first));
        for known in [first, Founding::UNRECORDED] {
            assert!(!known.admits(second) && second.is_superseded_by(known));
            assert!(known.admits(confirmed) && !confirmed.is_superseded_by(known));
        }
        assert!(!second.admits(first) && !first.is_superseded_by(second));
        assert!(first.is_superseded_by(confirmed), "it was replaced");
        assert!(!second.is_superseded_by(confirmed), "it is the same store");
    }
}
