//! Every wire contract of Firefly: the gRPC services (manager, scheduler, agent gateway) and the
//! messages that travel as heads of `net` frames (fs3 namespace and chunks).
//!
//! Compatibility: fields are only added, numbers are never reused; releases N and N−1 work
//! together. A field that comes from a wire is validated by the room that reads it.

#![allow(clippy::doc_markdown, reason = "generated items carry the .proto comments")]

pub mod meta_compat;
pub mod methods;
mod pins;
pub mod status;

/// Cluster manager of fs3.
pub mod mgmtd {
    tonic::include_proto!("firefly.fs3.mgmtd.v1");
}

/// Registry of machines.
pub mod cluster {
    tonic::include_proto!("firefly.cluster.v1");
}

/// Namespace of fs3.
pub mod meta {
    tonic::include_proto!("firefly.fs3.meta.v1");
}

/// Chunks of fs3.
pub mod storage {
    tonic::include_proto!("firefly.fs3.storage.v1");
}

/// Scheduler and agents.
pub mod scheduler {
    tonic::include_proto!("firefly.scheduler.v1");

    impl JobSpec {
        /// Its GPUs on each node, or its fraction of one.
        pub fn gpus(&self) -> f64 {
            f64::from(self.gpus_per_node) + f64::from(self.gpu_share) / 1_000.0
        }

        /// Changes this specification, and those of its other roles.
        pub fn for_each_role(&mut self, mut change: impl FnMut(&mut Self)) {
            change(self);
            self.roles.iter_mut().for_each(change);
        }
    }

    impl JobState {
        /// The state's name in messages, tables and JSON.
        pub fn name(self) -> &'static str {
            match self {
                Self::Unspecified => "unknown",
                Self::Pending => "pending",
                Self::Starting => "starting",
                Self::Running => "running",
                Self::Stopping => "stopping",
                Self::Succeeded => "succeeded",
                Self::Failed => "failed",
                Self::Stopped => "stopped",
                Self::Held => "held",
                Self::Suspending => "suspending",
            }
        }
    }

    impl IncidentKind {
        /// The kind's name in JSON, notifications and metrics.
        pub fn name(self) -> &'static str {
            match self {
                Self::Unspecified => "unspecified",
                Self::Hang => "hang",
                Self::Straggler => "straggler",
                Self::Crash => "crash",
                Self::IdleGpus => "idle-gpus",
                Self::NonFinite => "non-finite",
            }
        }
    }

    impl Goodput {
        /// The slot or GPU milliseconds of each part. Productive time is first, and unknown time is last.
        pub fn parts(&self) -> [u64; 8] {
            [
                self.productive_ms,
                self.startup_ms,
                self.repeated_ms,
                self.checkpoint_ms,
                self.data_ms,
                self.hang_ms,
                self.straggler_ms,
                self.unknown_ms,
            ]
        }

        /// The parts of a job or an attempt in wall time.
        pub fn wall_ms(&self) -> [u64; 8] {
            self.parts().map(|ms| ms / u64::from(self.slots.max(1)))
        }
    }
}

/// Groups of stores.
pub mod store {
    tonic::include_proto!("firefly.store.v1");
}
