//! The `--clusters` option. Firefly has no federation, so there is only one cluster.

/// The cluster's name in Slurm's commands and variables.
pub(super) const CLUSTER: &str = "firefly";

#[derive(clap::Args, Clone, Debug, Default)]
pub(super) struct Clusters {
    /// Clusters to use: `firefly` or `all`
    #[arg(short = 'M', long, alias = "cluster", value_delimiter = ',', value_name = "NAMES")]
    clusters: Vec<String>,
}

impl Clusters {
    /// Reports a list without this cluster. Scripts from other sites name theirs, and are meant to run here.
    pub(super) fn warn(&self, tool: &str) {
        if !self.clusters.is_empty() && !self.clusters.iter().any(|name| name == CLUSTER || name == "all") {
            eprintln!(
                "{tool}: ignoring --clusters={}: the only cluster is {CLUSTER}",
                self.clusters.join(",")
            );
        }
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
