//! Slurm batch scripts with their option values, and HAI job files.

#![no_main]

firefly_fuzz::target!(scheduler_compat::slurm::fuzzing::DECODERS, scheduler_compat::hai::fuzzing::DECODERS);
