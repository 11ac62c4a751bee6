//! Ranking of a machine's network ports by topology: nearest to the data's memory first, then fastest, as in
//! NCCL. Device locations come from sysfs.

use std::cmp::Reverse;
use std::path::Path;

/// A port that is slower than the fastest by more than this factor counts as a management port.
pub(crate) const MANAGEMENT_SLOWDOWN: u32 = 2;
/// The flag of a management port in the result of [`suits`]. It ranks after all others, on either side.
pub(crate) const MANAGEMENT: u8 = 1 << 7;

/// The location of a device or thread in the machine. The default means unknown or unrestricted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Location {
    /// The PCI addresses on the path from the root to the device.
    path: Vec<String>,
    /// NUMA node.
    node: Option<u32>,
}

/// The distance between a port and the data. Less is nearer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Distance {
    /// Below the same root port, this many bridges and devices apart.
    Switch(usize),
    /// Below the same root of the PCI tree.
    Root,
    /// On the same NUMA node.
    Node,
    Machine,
}

impl Location {
    /// The location of a device. `dir` is its sysfs directory, or a link to it.
    pub(crate) fn of_device(dir: &Path) -> Location {
        let Ok(dir) = dir.canonicalize() else { return Location::default() };
        let steps = dir.iter().map(|step| step.to_string_lossy().into_owned());
        let node = std::fs::read_to_string(dir.join("numa_node")).ok();
        Location {
            path: steps.filter(|step| step.contains(':')).collect(),
            // -1 means that the firmware reports no node.
            node: node.and_then(|text| text.trim().parse().ok()),
        }
    }

    /// The location of a thread that may run on `cores`. `dir` is the sysfs directory of the NUMA nodes.
    pub(crate) fn of_cores(dir: &Path, cores: &[usize]) -> Location {
        let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
        let node = entries.filter_map(|entry| {
            let node: u32 = entry.file_name().to_str()?.strip_prefix("node")?.parse().ok()?;
            let list = std::fs::read_to_string(entry.path().join("cpulist")).ok()?;
            let ranges: Vec<(usize, usize)> = list.trim().split(',').filter_map(range).collect();
            let holds = |core: &usize| ranges.iter().any(|(first, last)| (first..=last).contains(&core));
            (!cores.is_empty() && cores.iter().all(holds)).then_some(node)
        });
        Location { path: Vec::new(), node: node.min() }
    }

    fn distance(&self, other: &Location) -> Distance {
        let shared = self.path.iter().zip(&other.path).take_while(|(a, b)| a == b).count();
        match shared {
            0 if self.node.is_some() && self.node == other.node => Distance::Node,
            0 => Distance::Machine,
            1 => Distance::Root,
            _ => Distance::Switch(self.path.len() + other.path.len() - 2 * shared),
        }
    }
}

/// "4-7" or "4".
fn range(text: &str) -> Option<(usize, usize)> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some((first.parse().ok()?, last.parse().ok()?))
}

/// The rank of each of `ports` (location and speed) for data at `data`. 0 is best, and equal ports have equal
/// ranks.
pub(crate) fn suits(data: &Location, ports: &[(&Location, u32)]) -> Vec<u8> {
    let fastest = ports.iter().map(|(_, speed)| *speed).max().unwrap_or(0);
    let keys: Vec<_> = ports
        .iter()
        .map(|(spot, speed)| (speed * MANAGEMENT_SLOWDOWN < fastest, data.distance(spot), Reverse(*speed)))
        .collect();
    let mut order = keys.clone();
    order.sort_unstable();
    order.dedup();
    let rank = |key| order.binary_search(key).unwrap_or(0).min(usize::from(MANAGEMENT) - 1) as u8;
    keys.iter().map(|key| rank(key) | if key.0 { MANAGEMENT } else { 0 }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::symlink;

    /// A sysfs tree of a two-socket machine. On each socket, a switch connects two GPUs and two 200 Gbit/s
    /// cards. A 25 Gbit/s management card is on the first socket's other root port.
    struct Machine(tempfile::TempDir);

    const GPUS: [&str; 4] = ["0000:19:00.0", "0000:1a:00.0", "0000:99:00.0", "0000:9a:00.0"];

    impl Machine {
        fn new() -> Machine {
            let machine = Machine(tempfile::tempdir().unwrap());
            for (socket, root, port, switch, buses) in [
                (0, "pci0000:16", "0000:16:01.0", "0000:17:00.0", ["19", "1a", "1b", "1c"]),
                (1, "pci0000:96", "0000:96:01.0", "0000:97:00.0", ["99", "9a", "9b", "9c"]),
            ] {
                for (i, bus) in buses.into_iter().enumerate() {
                    let address = format!("0000:{bus}:00.0");
                    let below = format!("{root}/{port}/{switch}/0000:18:0{i}.0/{address}");
                    machine.device(&below, &address, socket);
                    if i >= 2 {
                        machine.card(&format!("mlx5_{}", 2 * socket + i - 2), &address);
                    }
                }
            }
            machine.device("pci0000:16/0000:16:05.0/0000:20:00.0", "0000:20:00.0", 0);
            machine.card("bnxt_re0", "0000:20:00.0");
            fs::create_dir_all(machine.at("class/infiniband/rxe0")).unwrap();
            for (node, cores) in [(0, "0-3,8-11\n"), (1, "4-7,12-15\n")] {
                fs::create_dir_all(machine.at(&format!("devices/system/node/node{node}"))).unwrap();
                fs::write(machine.at(&format!("devices/system/node/node{node}/cpulist")), cores).unwrap();
            }
            machine
        }

        fn at(&self, path: &str) -> std::path::PathBuf {
            self.0.path().join(path)
        }

        fn device(&self, path: &str, address: &str, node: usize) {
            let dir = self.at(&format!("devices/{path}"));
            fs::create_dir_all(&dir).unwrap();
            fs::write(dir.join("numa_node"), format!("{node}\n")).unwrap();
            fs::create_dir_all(self.at("bus/pci/devices")).unwrap();
            symlink(&dir, self.at(&format!("bus/pci/devices/{address}"))).unwrap();
        }

        fn card(&self, name: &str, address: &str) {
            let dir = self.at(&format!("class/infiniband/{name}"));
            fs::create_dir_all(&dir).unwrap();
            symlink(self.at(&format!("bus/pci/devices/{address}")), dir.join("device")).unwrap();
        }

        fn spot(&self, address: &str) -> Location {
            Location::of_device(&self.at(&format!("bus/pci/devices/{address}")))
        }

        fn cores(&self, cores: &[usize]) -> Location {
            Location::of_cores(&self.at("devices/system/node"), cores)
        }

        /// The ranks of the four fast cards and the management card for data at `data`.
        fn suits(&self, data: &Location) -> Vec<u8> {
            let names = ["mlx5_0", "mlx5_1", "mlx5_2", "mlx5_3", "bnxt_re0"];
            let spots = names.map(|n| Location::of_device(&self.at(&format!("class/infiniband/{n}/device"))));
            suits(data, &[0, 1, 2, 3, 4].map(|i| (&spots[i], if i < 4 { 2000 } else { 250 })))
        }
    }

    #[test]
    fn a_gpu_gets_a_card_of_its_own_switch() {
        let machine = Machine::new();
        for (gpu, best) in GPUS.into_iter().zip([[0, 0, 1, 1], [0, 0, 1, 1], [1, 1, 0, 0], [1, 1, 0, 0]]) {
            let found = machine.suits(&machine.spot(gpu));
            assert_eq!(found[..4], best, "{gpu}");
            assert!(found[4] & MANAGEMENT != 0, "{gpu}");
        }
    }

    #[test]
    fn memory_is_near_to_the_cards_of_its_socket() {
        let machine = Machine::new();
        let cards = |cores: &[usize]| machine.suits(&machine.cores(cores))[..4].to_vec();
        assert_eq!(cards(&[0, 9]), [0, 0, 1, 1]);
        assert_eq!(cards(&[12]), [1, 1, 0, 0]);
        assert_eq!(cards(&[3, 4]), [0; 4], "who may run on both sockets has no side");
        assert_eq!(cards(&[]), [0; 4]);
    }

    #[test]
    fn distance_ranks_before_speed_and_management_ports_rank_last() {
        let machine = Machine::new();
        let (near, far) = (machine.spot("0000:1b:00.0"), machine.spot("0000:9b:00.0"));
        let gpu = machine.spot(GPUS[0]);
        assert_eq!(suits(&gpu, &[(&far, 2000), (&near, 1000)]), [1, 0]);
        assert_eq!(suits(&gpu, &[(&near, 1000), (&near, 2000)]), [1, 0]);
        assert_eq!(suits(&gpu, &[(&far, 2000), (&near, 250)]), [0, 1 | MANAGEMENT]);
        // Without topology information, all ports are equal.
        let nowhere = machine.spot("0000:00:00.0");
        assert_eq!(nowhere, Location::of_device(&machine.at("class/infiniband/rxe0/device")));
        assert_eq!(suits(&gpu, &[(&nowhere, 0), (&nowhere, 0)]), [0, 0]);
        assert!(suits(&gpu, &[]).is_empty());
    }
}
