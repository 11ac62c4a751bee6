//! Workload traces, and the trace files, status pages, probe files and tracebacks of ranks.

#![no_main]

firefly_fuzz::target!(scheduler_sim::fuzzing::DECODERS, firefly_agent::fuzzing::DECODERS);
