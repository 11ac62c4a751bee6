//! Bugs that the simulator injects, to prove that it would find them. None is active outside tests.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    OnlyStepsAreProgress,
    MissingReportsAreSilence,
    PhasesIgnored,
    IoIgnored,
    StorageWaitsIgnored,
    SlowTransfersIgnored,
    PausesNotLearnt,
    WorkIsRestarted,
    StackChangesIgnored,
    SpinningWaitIsWork,
    StepTimeIgnored,
    ServersHang,
    LoaderWorkersIgnored,
    QueueOrderIgnored,
    PipelineStagesCompared,
    WaitIsOwnTime,
    NoiseIgnored,
    OverloadIgnored,
    FollowUpErrorsCount,
    RareTimingsIgnored,
    HelpersIgnored,
    BurstsAreWork,
}

#[cfg(test)]
thread_local! {
    pub(crate) static INJECTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

#[cfg(test)]
pub(crate) fn has_bug(bug: Bug) -> bool {
    INJECTED.get() == Some(bug)
}

#[cfg(not(test))]
pub(crate) const fn has_bug(_: Bug) -> bool {
    false
}
