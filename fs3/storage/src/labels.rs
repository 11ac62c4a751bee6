//! Labels in a data directory: the directory's identity and recent starts, and the chain of each target.
//! `docs/formats.md`, section "fs3 data directory", specifies both.

use firefly_proto::mgmtd as pb;
use firefly_types::atomic_file::{self, Durability, Mode};
use firefly_types::machine::MachineIdentity;
use firefly_types::{ClusterId, NodeId, TargetId};
use std::fs::{self, OpenOptions};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

const DISK_FILE: &str = "disk";
const DISK_MAGIC: &[u8; 8] = b"FFDISK\0\x01";
const CHAIN_FILE: &str = "chain";
const CHAIN_MAGIC: &[u8; 8] = b"FFCHAIN\x01";
/// The label fits in one sector, so that it can be overwritten atomically, even on a full disk.
const MAX_STARTS: usize = 56;

#[derive(Clone, PartialEq, Eq, Debug)]
struct DiskLabel {
    cluster: ClusterId,
    node: NodeId,
    id: u64,
    /// Incarnations that have opened targets here, oldest first.
    starts: Vec<u64>,
}

fn seal(magic: &[u8; 8], body: &[u8]) -> Vec<u8> {
    let mut bytes = [magic, body].concat();
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    bytes
}

fn unseal<'a>(magic: &[u8; 8], bytes: &'a [u8]) -> Option<&'a [u8]> {
    let (sealed, crc) = bytes.split_last_chunk()?;
    sealed.strip_prefix(magic).filter(|_| crc32c::crc32c(sealed) == u32::from_le_bytes(*crc))
}

impl DiskLabel {
    fn encode(&self) -> Vec<u8> {
        let mut body = self.cluster.0.to_le_bytes().to_vec();
        body.extend(self.node.0.to_le_bytes());
        body.extend(self.id.to_le_bytes());
        body.extend((0..MAX_STARTS).flat_map(|at| self.starts.get(at).unwrap_or(&0).to_le_bytes()));
        seal(DISK_MAGIC, &body)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (cluster, rest) = unseal(DISK_MAGIC, bytes)?.split_first_chunk()?;
        let (node, rest) = rest.split_first_chunk()?;
        let (id, rest) = rest.split_first_chunk()?;
        Some(Self {
            cluster: ClusterId(u128::from_le_bytes(*cluster)),
            node: NodeId(u32::from_le_bytes(*node)),
            id: u64::from_le_bytes(*id),
            starts: rest.as_chunks().0.iter().map(|s| u64::from_le_bytes(*s)).filter(|s| *s != 0).collect(),
        })
    }
}

/// A server's data directory.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    label: DiskLabel,
    mount_point: String,
    had_targets: bool,
    /// The identity of the machine, as text.
    machine: String,
}

impl DataDir {
    /// Reads the directory's label, or writes a new one. Refuses a directory with another server's targets.
    pub(crate) fn open(path: &Path, cluster: ClusterId, node: NodeId) -> io::Result<Self> {
        fs::create_dir_all(path)?;
        let had_targets = !targets_in(path)?.is_empty();
        let found = match fs::read(path.join(DISK_FILE)) {
            Ok(bytes) => Some(DiskLabel::decode(&bytes).ok_or_else(|| {
                io::Error::other(format!(
                    "its label `{DISK_FILE}` is damaged or from a later release; remove that file, start the server, and \
                     run `ff fs node accept-disk {node}`"
                ))
            })?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        let label = match found {
            Some(label) if (label.cluster, label.node) == (cluster, node) => label,
            Some(label) if had_targets => {
                return Err(io::Error::other(format!(
                    "it belongs to server {} of cluster {}, and this is {node} of cluster {cluster}; mount this \
                     server's disk there, or empty the directory to use it as a new disk",
                    label.node, label.cluster
                )));
            }
            _ => {
                let id = RandomState::new().hash_one(std::time::SystemTime::now()).max(1);
                let label = DiskLabel { cluster, node, id, starts: Vec::new() };
                create(path, DISK_FILE, &label.encode())?;
                label
            }
        };
        let machine = MachineIdentity::for_directory(path).to_string();
        Ok(Self { path: path.to_owned(), label, mount_point: mount_point(path)?, had_targets, machine })
    }

    pub(crate) fn id(&self) -> u64 {
        self.label.id
    }

    /// Whether the directory at this path has lost its label or has another one, because another disk is mounted there.
    pub(crate) fn is_replaced(path: &Path, id: u64) -> bool {
        match fs::read(path.join(DISK_FILE)) {
            Ok(bytes) => DiskLabel::decode(&bytes).is_some_and(|label| label.id != id),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }

    /// Adds this start to the label, before it opens a target. Starts that never reach the manager are not listed, so that
    /// a crash loop cannot displace the start that the manager knows.
    pub(crate) fn record_start(&mut self, incarnation: u64) -> io::Result<()> {
        if self.label.starts.last() == Some(&incarnation) {
            return Ok(());
        }
        let mut label = self.label.clone();
        label.starts.push(incarnation);
        label.starts.drain(..label.starts.len().saturating_sub(MAX_STARTS));
        let file = OpenOptions::new().write(true).open(self.path.join(DISK_FILE))?;
        file.write_all_at(&label.encode(), 0)?;
        file.sync_data()?;
        self.label = label;
        Ok(())
    }

    pub(crate) fn report(&self) -> pb::DiskReport {
        pb::DiskReport {
            id: self.label.id,
            mount_point: self.mount_point.clone(),
            has_targets: self.had_targets,
            starts: self.label.starts.clone(),
            machine: self.machine.clone(),
        }
    }
}

/// The cluster and node that a data directory belongs to, if it has a label. Changes nothing.
pub fn read_label(dir: &Path) -> io::Result<Option<(ClusterId, NodeId)>> {
    match fs::read(dir.join(DISK_FILE)).map(|bytes| DiskLabel::decode(&bytes)) {
        Ok(Some(label)) => Ok(Some((label.cluster, label.node))),
        Ok(None) => {
            Err(io::Error::other(format!("its file `{DISK_FILE}` is not a label that this release can read")))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Whether a storage server uses this name in a data directory.
pub fn is_own_entry(name: &str) -> bool {
    let name = name.trim_end_matches(".new").trim_end_matches(".scrub");
    let is_target = name.strip_prefix('t').is_some_and(|id| id.parse::<u32>().is_ok());
    is_target || [DISK_FILE, "incarnation", "probe", "takeover"].contains(&name)
}

fn create(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    atomic_file::replace(&dir.join(name), bytes, Mode::DEFAULT, Durability::SyncAll)
}

/// The topmost directory above `path` that is on the same file system.
fn mount_point(path: &Path) -> io::Result<String> {
    let path = path.canonicalize()?;
    let device = path.metadata()?.dev();
    let same = path.ancestors().take_while(|dir| dir.metadata().is_ok_and(|found| found.dev() == device));
    Ok(same.last().unwrap_or(&path).display().to_string())
}

/// The targets that have a directory in `data_dir`.
pub(crate) fn targets_in(data_dir: &Path) -> io::Result<Vec<TargetId>> {
    let mut targets = Vec::new();
    for entry in fs::read_dir(data_dir)? {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix('t')?.parse().ok());
        targets.extend(number.map(TargetId).filter(|target| name == *target.to_string()));
    }
    targets.sort_unstable();
    Ok(targets)
}

fn encode_chain(chain: &pb::ChainInfo) -> Vec<u8> {
    let coding = chain.coding.unwrap_or_default();
    let numbers = [chain.chain_id, coding.group, coding.data_chunks, coding.parity_chunks];
    seal(CHAIN_MAGIC, numbers.map(u32::to_le_bytes).as_flattened())
}

/// Labels the directory of a serving target with its chain, unless it has a label.
pub(crate) fn label_target(dir: &Path, chain: &pb::ChainInfo) -> io::Result<()> {
    if dir.join(CHAIN_FILE).exists() { Ok(()) } else { create(dir, CHAIN_FILE, &encode_chain(chain)) }
}

/// Describes a target that the routing table does not list. Without a readable label its chain is 0.
pub(crate) fn describe_unknown(dir: &Path, target: TargetId) -> pb::UnknownTarget {
    let bytes = fs::read(dir.join(CHAIN_FILE)).unwrap_or_default();
    let numbers =
        unseal(CHAIN_MAGIC, &bytes).and_then(|body| <[[u8; 4]; 4]>::try_from(body.as_chunks().0).ok());
    let [chain_id, group, data_chunks, parity_chunks] = numbers.unwrap_or_default().map(u32::from_le_bytes);
    let coding =
        (group != 0).then_some(pb::ChainCoding { group, data_chunks, parity_chunks, refilling: false });
    pb::UnknownTarget { target_id: target.0, chain_id, coding, node_id: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    fn coded_chain() -> pb::ChainInfo {
        let coding = pb::ChainCoding { group: 2, data_chunks: 6, parity_chunks: 3, refilling: false };
        pb::ChainInfo { chain_id: 7, coding: Some(coding), ..pb::ChainInfo::default() }
    }

    #[test]
    fn golden_bytes() {
        let label = DiskLabel { cluster: ClusterId(1), node: NodeId(2), id: 3, starts: vec![4, 5] };
        let head = "46464449534b0001 01000000000000000000000000000000 02000000 0300000000000000 \
                    0400000000000000 0500000000000000";
        let bytes = label.encode();
        assert_eq!(hex(&bytes), head.replace(' ', "") + &"00".repeat(54 * 8) + "63baa524");
        assert_eq!(DiskLabel::decode(&bytes), Some(label));
        let chain = "4646434841494e01 07000000 02000000 06000000 03000000 9330786b";
        assert_eq!(hex(&encode_chain(&coded_chain())), chain.replace(' ', ""));
    }

    #[test]
    fn a_directory_keeps_its_identity_and_its_newest_starts() {
        let dir = tempfile::tempdir().unwrap();
        let open = |cluster, node| DataDir::open(dir.path(), ClusterId(cluster), NodeId(node));
        let mut first = open(1, 3).unwrap();
        (1..=60).for_each(|start| first.record_start(start).unwrap());
        fs::create_dir(dir.path().join("t5")).unwrap();
        let again = open(1, 3).unwrap().report();
        assert_eq!((again.id, again.has_targets), (first.id(), true));
        assert_eq!(again.starts, (5..=60).collect::<Vec<_>>());

        assert!(open(1, 4).unwrap_err().to_string().contains("belongs to server n3"));
        assert!(open(2, 3).unwrap_err().to_string().contains("belongs to server n3"));
        fs::remove_dir(dir.path().join("t5")).unwrap();
        assert_ne!(open(1, 4).unwrap().id(), first.id(), "without targets it is a new disk");

        fs::write(dir.path().join(DISK_FILE), b"FFDISK").unwrap();
        assert!(open(1, 4).unwrap_err().to_string().contains("accept-disk n4"));
    }

    #[test]
    fn an_unknown_target_is_described_by_its_label() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(describe_unknown(dir.path(), TargetId(9)).chain_id, 0);
        label_target(dir.path(), &coded_chain()).unwrap();
        let found = describe_unknown(dir.path(), TargetId(9));
        assert_eq!((found.target_id, found.chain_id, found.coding), (9, 7, coded_chain().coding));
    }
}
