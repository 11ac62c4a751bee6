//! Tests with real agents, shims and ranks. They form one binary to save link time.

mod activity;
mod checks;
mod gpus;
mod isolation;
mod jobs;
mod limits;
mod outages;
mod preemption_signal;
mod support;
mod suspend;
