//! Workload traces, and the trace files and status pages of ranks.

#![no_main]

firefly_fuzz::target!(scheduler_sim::fuzzing::DECODERS);
