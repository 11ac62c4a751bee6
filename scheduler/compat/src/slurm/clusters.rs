//! The `--clusters` option. Firefly has no federation, so there is only one cluster.

use firefly_context::Usage;

/// The cluster's name in Slurm's commands and variables.
pub(super) const CLUSTER: &str = "firefly";

#[derive(clap::Args, Clone, Debug, Default)]
pub(super) struct Clusters {
    /// Clusters to use: `firefly` or `all`
    #[arg(short = 'M', long, alias = "cluster", value_delimiter = ',', value_name = "NAMES")]
    clusters: Vec<String>,
}

impl Clusters {
    fn excludes_this(&self) -> bool {
        !self.clusters.is_empty() && !self.clusters.iter().any(|name| name == CLUSTER || name == "all")
    }

    /// Reports a list without this cluster.
    pub(super) fn warn(&self, tool: &str) {
        if self.excludes_this() {
            eprintln!(
                "{tool}: ignoring --clusters={}: the only cluster is {CLUSTER}",
                self.clusters.join(",")
            );
        }
    }

    /// Refuses a job that is meant for another cluster.
    pub(super) fn check(&self) -> Result<(), Usage> {
        if self.excludes_this() {
            let list = self.clusters.join(",");
            return Err(Usage(format!(
                "cannot submit to --clusters={list}: the only cluster is {CLUSTER}; remove the option"
            )));
        }
        Ok(())
    }

    /// Whether the list names this cluster itself. `sbatch` then adds the name to the job's ID.
    pub(super) fn names_this(&self) -> bool {
        self.clusters.iter().any(|name| name == CLUSTER)
    }

    /// Prints the heading that precedes a cluster's part of a listing.
    pub(super) fn print_heading(&self) {
        if !self.clusters.is_empty() {
            println!("CLUSTER: {CLUSTER}");
        }
    }
}
