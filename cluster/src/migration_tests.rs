//! The files that earlier releases have written to `/etc/firefly` of a joined machine still load.

use crate::files::{DESCRIPTION, NODE};
use crate::journal::{self, Journal, Phase};
use firefly_context::ClusterDescription;
use firefly_node::NodeConfig;
use std::fs;
use std::path::Path;

#[test]
fn the_configuration_of_a_joined_machine_loads() {
    for machine in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/data/machines")).unwrap()
    {
        let dir = machine.unwrap().path();
        let journal: Journal = toml::from_str(&fs::read_to_string(dir.join(journal::FILE)).unwrap()).unwrap();
        assert_eq!(
            (journal.phase, &*journal.name, journal.id, journal.claim().len()),
            (Phase::Configured, "gpu2", 2, 32)
        );

        let cluster: ClusterDescription = firefly_types::config::load(&dir.join(DESCRIPTION)).unwrap();
        assert!(cluster.cluster_id == journal.cluster_id && cluster.has_file_system());

        let node = NodeConfig::load(&dir.join(NODE)).unwrap();
        assert_eq!((&node.cluster_id, node.members().count()), (&journal.cluster_id, 3));
        assert_eq!(node.storage.unwrap().disks[0].data_dir, Path::new("/mnt/disk1"));
        assert_eq!(node.agent.unwrap().node_id, 2);
    }
}
