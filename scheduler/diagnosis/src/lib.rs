//! Diagnosis of running jobs from their agents' reports. It has no clock and no I/O.

pub mod goodput;
