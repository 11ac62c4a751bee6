//! `srun --mpi`.

use anyhow::Result;
use firefly_context::Usage;

/// The variable that holds the default of `--mpi`.
pub(super) const MPI_TYPE: &str = "SLURM_MPI_TYPE";
/// The output of `--mpi=list`, in Slurm's form.
pub(super) const LIST: &str = "MPI plugin types are...\n\tnone\n\tpmix";

/// Slurm's other types. Many scripts pass them to programs that do not use MPI.
const IGNORED_TYPES: [&str; 3] = ["pmi2", "openmpi", "cray_shasta"];

/// Refuses an unknown type, and warns of one that has no effect.
pub(super) fn check(kind: &str) -> Result<()> {
    if IGNORED_TYPES.contains(&kind) {
        eprintln!(
            "srun: warning: the MPI type {kind} is ignored, so MPI will not work: use pmix for Open MPI, or start the \
             program with its own mpirun"
        );
    }
    is_pmix(kind).map(drop)
}

/// Whether an MPI type asks for a PMIx server. The installed library decides its version.
pub(super) fn is_pmix(kind: &str) -> Result<bool> {
    match kind {
        "none" | "" => Ok(false),
        _ if IGNORED_TYPES.contains(&kind) => Ok(false),
        "pmix" | "pmix_v2" | "pmix_v3" | "pmix_v4" | "pmix_v5" | "pmix_v6" => Ok(true),
        _ => Err(Usage(format!(
            "the MPI type {kind:?} (--mpi or {MPI_TYPE}) is not supported: use pmix for Open MPI, none for a program \
             without MPI, or start the program with its own mpirun"
        ))
        .into()),
    }
}
