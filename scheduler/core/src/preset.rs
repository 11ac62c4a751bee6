//! Scheduling presets: named combinations of queue order, backfill and preemption.

use crate::policy::{Backfill, Policy};
use crate::rules::{OrderBy, Preset};

impl Preset {
    /// All presets.
    pub const ALL: [Preset; 4] = [Preset::Default, Preset::Easy, Preset::EasyFairShare, Preset::Fifo];

    /// The value of the `preset` key that selects it.
    pub fn name(self) -> &'static str {
        match self {
            Preset::Default => "default",
            Preset::Easy => "easy",
            Preset::EasyFairShare => "easy-fair-share",
            Preset::Fifo => "fifo",
        }
    }

    /// `site` with this preset selected and its rules filled in.
    pub fn apply(self, site: Policy) -> Policy {
        use OrderBy::{Age, FairShare, Priority, UserRank};
        let without_preemption = |order: &[OrderBy], backfill| (order.to_vec(), backfill, Vec::new(), false);
        let (order, backfill, preemption, borrow) = match self {
            Preset::Default => {
                let Policy { order, backfill, preemption, borrow, .. } = Policy::default();
                (order, backfill, preemption, borrow)
            }
            // `UserRank` without `FairShare` would let one user's ranks reorder other users' jobs.
            Preset::Easy => without_preemption(&[Priority, Age], Backfill::Easy),
            Preset::EasyFairShare => {
                without_preemption(&[Priority, FairShare, UserRank, Age], Backfill::Easy)
            }
            Preset::Fifo => without_preemption(&[Priority, Age], Backfill::None),
        };
        Policy { preset: Some(self), order, backfill, preemption, borrow, ..site }
    }

    /// Rejects a policy that also sets one of the preset's keys to another value. A key at its
    /// default value counts as unset, because deserialisation cannot tell the two apart.
    pub(crate) fn check_conflicts(self, site: &Policy) -> Result<(), String> {
        let (default, preset) = (Policy::default(), self.apply(Policy::default()));
        let conflicts = [
            ("order", site.order != default.order && site.order != preset.order),
            ("backfill", site.backfill != default.backfill && site.backfill != preset.backfill),
            ("preemption", site.preemption != default.preemption && site.preemption != preset.preemption),
            ("borrow", site.borrow != default.borrow && site.borrow != preset.borrow),
        ];
        match conflicts.into_iter().find(|(_, conflicts)| *conflicts) {
            Some((key, _)) => Err(format!(
                "cannot apply the preset {:?}: the policy sets `{key}` to a different value; remove \
                 `{key}` or `preset`",
                self.name()
            )),
            None => Ok(()),
        }
    }
}

impl Policy {
    /// The effective policy: the rules of its preset are filled in, if it has one.
    #[must_use]
    pub fn resolved(self) -> Self {
        match self.preset {
            Some(preset) => preset.apply(self),
            None => self,
        }
    }
}
