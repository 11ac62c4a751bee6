//! Injected bugs, with which tests and simulators prove that their checkers work.
//!
//! A component lists its bugs in an enum, keeps an [`Injected`] field, and branches on [`Injected::is`]. Without debug
//! assertions, that is the constant `false`, so packages contain none of these branches. Unlike `cfg(test)`, this also
//! serves the tests of other crates.

/// Whether this build can inject bugs. A switch that cannot be an [`Injected`] must test this first.
pub const ENABLED: bool = cfg!(debug_assertions);

/// At most one injected bug.
#[derive(Clone, Copy, Debug)]
pub struct Injected<B>(Option<B>);

impl<B: Copy + PartialEq> Injected<B> {
    /// No bug.
    pub const NONE: Self = Self(None);

    /// The active bug.
    #[inline(always)]
    pub fn get(self) -> Option<B> {
        if ENABLED { self.0 } else { None }
    }

    /// Whether `bug` is active.
    #[inline(always)]
    pub fn is(self, bug: B) -> bool {
        ENABLED && self.0 == Some(bug)
    }
}

impl<B> Default for Injected<B> {
    fn default() -> Self {
        Self(None)
    }
}

impl<B> From<Option<B>> for Injected<B> {
    fn from(bug: Option<B>) -> Self {
        Self(bug)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bug_is_active_only_with_debug_assertions() {
        let bug = Injected::from(Some(1));
        assert_eq!([bug.is(1), bug.get().is_some()], [cfg!(debug_assertions); 2]);
        assert!(!bug.is(2) && !Injected::NONE.is(1) && !Injected::default().is(1));
    }
}
