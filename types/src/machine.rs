//! Machine identity, which tells a machine from one with a copy of its configuration or of its disk image.
//!
//! An image contains every file, including `/etc/machine-id`, so the hardware decides. The identity protects against
//! mistakes. It does not authenticate a machine.

use crate::atomic_file::{self, Durability, Mode};
use crate::fuzzing::{Decoder, round_trip};
use sha2::{Digest, Sha256};
use std::path::Path;
use std::{fmt, fs, io};

/// Replaces the detected identity, for machines whose hardware addresses change at each start.
const NAME_VARIABLE: &str = "FIREFLY_MACHINE_ID";
/// The file in a data directory with which an operator has assigned it to a machine.
pub const TAKEOVER_FILE: &str = "takeover";
/// Entries of each list in an identity.
const MAX_ENTRIES: usize = 16;
const MAX_HOST_CHARS: usize = 64;
/// Mainboard vendors ship these on every board.
const PLACEHOLDER_UUIDS: [&str; 3] = [
    "03000200-0400-0500-0006-000700080009",
    "00020003-0004-0005-0006-000700080009",
    "12345678-1234-5678-90ab-cddeefaabbcc",
];

/// The properties of a machine, as hashes. Compare identities with [`Self::is_same_machine`], because a repair changes
/// some properties. The default is unknown, and matches every machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MachineIdentity {
    /// The host name, only for messages.
    pub host: String,
    /// `/etc/machine-id`.
    system: Option<u64>,
    /// The mainboard's UUID, which only root can read.
    board: Option<u64>,
    /// The hardware addresses of physical network cards.
    cards: Vec<u64>,
    /// Those of virtual interfaces, on a machine without cards.
    links: Vec<u64>,
    /// The random number of each takeover that an operator has ordered, oldest first. Each is valid once.
    takeovers: Vec<u64>,
}

fn hash(value: &str) -> u64 {
    // systemd asks that the machine ID is not exposed.
    let digest = Sha256::new().chain_update("firefly machine ").chain_update(value).finalize();
    digest.iter().take(8).fold(0, |hash, byte| hash << 8 | u64::from(*byte))
}

fn read(path: &Path) -> Option<String> {
    Some(fs::read_to_string(path).ok()?.trim().to_ascii_lowercase()).filter(|text| !text.is_empty())
}

impl MachineIdentity {
    /// The identity of this machine. It is unknown in pods and containers, which move with their volumes.
    pub fn local() -> Self {
        let host = crate::procfs::host_name().unwrap_or_default();
        let detected = match std::env::var(NAME_VARIABLE) {
            Ok(name) if !name.is_empty() => Self::named(&name),
            _ if std::env::var_os("KUBERNETES_SERVICE_HOST").is_some() => Self::default(),
            _ => Self::detect(Path::new("/")),
        };
        Self { host: printable(&host), ..detected }
    }

    /// The identity of a machine that has only a name.
    pub fn named(name: &str) -> Self {
        Self { host: printable(name), system: Some(hash(name)), ..Self::default() }
    }

    fn detect(root: &Path) -> Self {
        let system = read(&root.join("etc/machine-id")).filter(|_| !is_from_container_image(root));
        let Interfaces { built_in, usb, virtual_links } = Interfaces::read(root);
        // The USB interface of a management controller has the same address on all boards of some vendors.
        let cards = if built_in.is_empty() { usb } else { built_in };
        if cards.is_empty() && system.is_none() {
            return Self::default();
        }
        let links = if cards.is_empty() { virtual_links } else { Vec::new() };
        // A machine in a network namespace sees the mainboard of its host.
        let board = read(&root.join("sys/class/dmi/id/product_uuid"))
            .filter(|uuid| links.is_empty() && !is_placeholder(uuid));
        let (system, board) = (system.as_deref().map(hash), board.as_deref().map(hash));
        Self { system, board, cards, links, ..Self::default() }
    }

    /// The identity that a server presents for the data in `dir`: that of this machine, with the takeover in the
    /// directory's [`TAKEOVER_FILE`]. A copy of the directory on another machine does not inherit it.
    pub fn for_directory(dir: &Path) -> Self {
        Self::local().with_takeover_in(dir)
    }

    fn with_takeover_in(self, dir: &Path) -> Self {
        let owner = Self::load(&dir.join(TAKEOVER_FILE));
        if owner.is_same_machine(&self) { Self { takeovers: owner.takeovers, ..self } } else { self }
    }

    /// The identity in a file; unknown if the file is missing.
    pub fn load(path: &Path) -> Self {
        Self::parse(&fs::read_to_string(path).unwrap_or_default())
    }

    /// Writes this identity to a file, atomically.
    pub fn save(&self, path: &Path) -> io::Result<()> {
        atomic_file::replace(path, format!("{self}\n"), Mode::DEFAULT, Durability::SyncFile)
    }

    /// This identity with a new takeover, which [`Self::admit`] accepts once in place of any machine.
    pub fn take_over(self, random: u64) -> Self {
        Self { takeovers: vec![random], ..self }
    }

    /// Whether anything identifies the machine.
    pub fn is_known(&self) -> bool {
        self.system.is_some() || self.board.is_some() || !self.cards.is_empty()
    }

    /// Whether both may be one machine. It stays the same through a reinstallation, and through the replacement of
    /// network cards if one card remains or the mainboard has a UUID.
    pub fn is_same_machine(&self, other: &Self) -> bool {
        let equal = |ours: Option<u64>, theirs: Option<u64>| Some(ours? == theirs?);
        let overlap = |ours: &[u64], theirs: &[u64]| {
            (!ours.is_empty() && !theirs.is_empty()).then(|| ours.iter().any(|entry| theirs.contains(entry)))
        };
        let (system, board) = (equal(self.system, other.system), equal(self.board, other.board));
        match (board, overlap(&self.cards, &other.cards).or(overlap(&self.links, &other.links))) {
            (Some(false), _) => false,
            (_, Some(true)) => true,
            (_, Some(false)) => board == Some(true) && system == Some(true),
            (_, None) => board.or(system).unwrap_or(true),
        }
    }

    /// Decides whether `offered` may act as the machine that `self` records. Returns the new record if so.
    pub fn admit(&self, offered: &Self) -> Option<Self> {
        let is_takeover = offered.takeovers.iter().any(|takeover| !self.takeovers.contains(takeover));
        if !is_takeover && !self.is_same_machine(offered) {
            return None;
        }
        // A start before the network driver has loaded must not erase the evidence against clones.
        let is_partial = !offered.is_known() || (offered.cards.is_empty() && !self.cards.is_empty());
        Some(if is_partial && !is_takeover { self.clone() } else { self.replaced_by(offered) })
    }

    /// The record after `offered` has replaced this machine.
    pub fn replaced_by(&self, offered: &Self) -> Self {
        let mut takeovers = self.takeovers.clone();
        takeovers.extend(offered.takeovers.iter().filter(|takeover| !self.takeovers.contains(takeover)));
        takeovers.drain(..takeovers.len().saturating_sub(MAX_ENTRIES));
        Self { takeovers, ..offered.clone() }
    }

    /// Reads the text that `Display` writes. It skips anything else, so that a later release can add properties.
    pub fn parse(text: &str) -> Self {
        let mut identity = Self::default();
        for (key, value) in text.split_whitespace().filter_map(|word| word.split_once('=')) {
            let mut list =
                value.split(',').filter_map(|entry| u64::from_str_radix(entry, 16).ok()).take(MAX_ENTRIES);
            match key {
                "host" => identity.host = printable(value),
                "system" => identity.system = list.next(),
                "board" => identity.board = list.next(),
                "cards" => identity.cards = list.collect(),
                "links" => identity.links = list.collect(),
                "takeovers" => identity.takeovers = list.collect(),
                _ => {}
            }
        }
        identity
    }
}

impl fmt::Display for MachineIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |entries: &[u64]| entries.iter().map(|it| format!("{it:x}")).collect::<Vec<_>>().join(",");
        let properties = [
            ("host", self.host.clone()),
            ("system", list(self.system.as_slice())),
            ("board", list(self.board.as_slice())),
            ("cards", list(&self.cards)),
            ("links", list(&self.links)),
            ("takeovers", list(&self.takeovers)),
        ];
        let present = properties.iter().filter(|(_, value)| !value.is_empty());
        f.write_str(&present.map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(" "))
    }
}

fn printable(host: &str) -> String {
    host.chars().filter(char::is_ascii_graphic).take(MAX_HOST_CHARS).collect()
}

fn is_placeholder(uuid: &str) -> bool {
    let digits: std::collections::BTreeSet<char> = uuid.chars().filter(char::is_ascii_hexdigit).collect();
    digits.len() < 4 || PLACEHOLDER_UUIDS.contains(&uuid)
}

/// Whether `/etc/machine-id` is part of a container's image, so that all containers of that image have the same one.
fn is_from_container_image(root: &Path) -> bool {
    let mounts = fs::read_to_string(root.join("proc/self/mountinfo")).unwrap_or_default();
    let is_mounted = |line: &str| matches!(line.split(' ').nth(4), Some("/etc" | "/etc/machine-id"));
    [".dockerenv", "run/.containerenv"].iter().any(|marker| root.join(marker).exists())
        && !mounts.lines().any(is_mounted)
}

/// The hashed hardware addresses of a machine's interfaces.
#[derive(Default)]
struct Interfaces {
    built_in: Vec<u64>,
    usb: Vec<u64>,
    virtual_links: Vec<u64>,
}

impl Interfaces {
    fn read(root: &Path) -> Self {
        let mut found = Self::default();
        for entry in fs::read_dir(root.join("sys/class/net")).into_iter().flatten().flatten() {
            let dir = entry.path();
            let Some(address) = read(&dir.join("address")) else { continue };
            // Of an InfiniBand address, only the port's GUID in the last eight bytes is stable.
            let address = address.get(address.len().saturating_sub(8 * 3 - 1)..).unwrap_or_default();
            let is_random = read(&dir.join("addr_assign_type")).is_some_and(|kind| kind == "1");
            let list = match fs::canonicalize(dir.join("device")) {
                _ if address.chars().all(|c| matches!(c, '0' | ':')) => continue,
                Ok(device) if is_random || device.join("physfn").exists() => continue,
                Ok(device) if device.to_string_lossy().contains("/usb") => &mut found.usb,
                Ok(_) => &mut found.built_in,
                Err(_) if dir.join("bridge").exists() => continue,
                Err(_) => &mut found.virtual_links,
            };
            list.push(hash(address));
        }
        for list in [&mut found.built_in, &mut found.usb, &mut found.virtual_links] {
            list.sort_unstable();
            list.dedup();
            list.truncate(MAX_ENTRIES);
        }
        found
    }
}

/// The parser of identities, for the fuzz targets.
pub const DECODERS: &[Decoder] = &[Decoder {
    name: "machine identity",
    check: |bytes| {
        let decode = |bytes: &[u8]| Some(MachineIdentity::parse(str::from_utf8(bytes).ok()?));
        round_trip(bytes, decode, |identity| identity.to_string().into_bytes())
    },
    seeds: || vec![b"host=gpu1 system=1f board=2 cards=3,4 links=5 takeovers=6,7".to_vec()],
}];

#[cfg(test)]
mod tests {
    use super::*;

    const BOARD: &str = "4c4c4544-0031-3510-8052-b4c04f4e3732";
    const OTHER_BOARD: &str = "4c4c4544-0031-3510-8052-b4c04f4e3733";

    /// Detects a machine whose interfaces are given as (bus, address). The bus of a virtual interface is empty.
    fn machine(system: &str, board: &str, interfaces: &[(&str, &str)]) -> MachineIdentity {
        machine_with(&[("etc/machine-id", system), ("sys/class/dmi/id/product_uuid", board)], interfaces)
    }

    fn machine_with(files: &[(&str, &str)], interfaces: &[(&str, &str)]) -> MachineIdentity {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        files.iter().for_each(|(path, text)| write(path, text));
        write("sys/class/net/lo/address", "00:00:00:00:00:00\n");
        for (nth, (bus, address)) in interfaces.iter().enumerate() {
            write(&format!("sys/class/net/if{nth}/address"), address);
            if !bus.is_empty() {
                write(&format!("sys/devices/{bus}/uevent"), "");
                let link = root.path().join(format!("sys/class/net/if{nth}/device"));
                std::os::unix::fs::symlink(root.path().join("sys/devices").join(bus), link).unwrap();
            }
        }
        MachineIdentity::detect(root.path())
    }

    #[test]
    fn the_hardware_decides() {
        let original = machine("a", BOARD, &[("pci", "1"), ("pci", "2"), ("usb1", "9"), ("", "8")]);
        for (change, is_same, other) in [
            ("reinstalled", true, machine("b", BOARD, &[("pci", "1"), ("pci", "2")])),
            ("one new card, not root", true, machine("a", "", &[("pci", "1"), ("pci", "3")])),
            ("only new cards", true, machine("a", BOARD, &[("pci", "3")])),
            ("driver not loaded", true, machine("a", BOARD, &[("", "7")])),
            ("new mainboard", false, machine("a", OTHER_BOARD, &[("pci", "1")])),
            ("copied configuration", false, machine("b", OTHER_BOARD, &[("pci", "3")])),
            ("cloned image", false, machine("a", OTHER_BOARD, &[("pci", "3")])),
            ("cloned image, not root", false, machine("a", "", &[("pci", "3"), ("usb1", "9"), ("", "8")])),
        ] {
            assert_eq!(original.is_same_machine(&other), is_same, "{change}");
            assert_eq!(other.is_same_machine(&original), is_same, "{change}");
        }
        for (board, bus) in [(PLACEHOLDER_UUIDS[0], "pci"), ("00000000-0000", "pci"), (BOARD, "")] {
            let [one, clone] = ["1", "2"].map(|address| machine("a", board, &[(bus, address)]));
            assert!(!one.is_same_machine(&clone), "{board} {bus}");
            assert!(one.is_same_machine(&machine("b", board, &[(bus, "1")])), "{board} {bus}");
        }
    }

    #[test]
    fn a_container_is_unknown_unless_it_has_its_own_machine_id() {
        assert!(!machine("", BOARD, &[("", "1")]).is_known());
        let image = [("etc/machine-id", "a"), (".dockerenv", "")];
        assert!(!machine_with(&image, &[("", "1")]).is_known());
        let mount = ("proc/self/mountinfo", "1 0 0:1 /id /etc/machine-id rw");
        assert!(machine_with(&[image[0], image[1], mount], &[("", "1")]).is_known());
    }

    #[test]
    fn a_takeover_is_valid_once_and_only_on_its_machine() {
        let [old, new, clone] = ["old", "new", "clone"].map(MachineIdentity::named);
        let dir = tempfile::tempdir().unwrap();
        let old = old.take_over(1);
        let record = MachineIdentity::default().admit(&old).unwrap();
        assert_eq!(record.admit(&new), None);
        new.clone().take_over(2).save(&dir.path().join(TAKEOVER_FILE)).unwrap();
        assert_eq!(record.admit(&clone.with_takeover_in(dir.path())), None);
        let record = record.admit(&new.clone().with_takeover_in(dir.path())).unwrap();
        assert_eq!(record.admit(&old), None);
        assert_eq!(record.admit(&new).as_ref(), Some(&record));
        assert_eq!(record.admit(&MachineIdentity::default()).as_ref(), Some(&record), "an older release");
    }

    #[test]
    fn the_text_form_is_stable() {
        let identity = MachineIdentity::named("gpu1").take_over(0x2a);
        assert_eq!(identity.to_string(), "host=gpu1 system=434f90df87fdd60 takeovers=2a");
        assert_eq!(MachineIdentity::parse(&format!("later=1 {identity}")), identity);
        assert_eq!(MachineIdentity::default().to_string(), "");
        crate::fuzzing::smoke_test(DECODERS);
    }
}
