//! Classification of kernel log messages.

use super::State;
use std::collections::BTreeSet;
use std::time::Duration;

/// Xids after which a GPU needs a reset, according to NVIDIA's Xid catalogue.
const FATAL_XIDS: [u32; 16] = [46, 48, 62, 64, 79, 95, 109, 110, 119, 120, 136, 140, 143, 155, 156, 158];
/// NVLink errors, whose message says whether they are fatal.
const NVLINK_XIDS: std::ops::RangeInclusive<u32> = 144..=150;
/// The Xid in which the driver states the recovery action that a GPU needs.
const RECOVERY_XID: u32 = 154;
/// Xids caused by application errors.
const APPLICATION_XIDS: [u32; 4] = [13, 31, 43, 45];

/// The maximum length of a process name, which a job chooses freely.
const MAX_NAME_BYTES: usize = 15;

/// The check, the severity, and the substrings that a message must contain. Only warnings belong here, because a job
/// can make the kernel log any substring.
const PATTERNS: &[(&str, State, &[&str])] = &[
    ("memory-errors", State::Warning, &["Memory failure: 0x"]),
    ("machine-check", State::Warning, &["[Hardware Error]"]),
    ("pcie-errors", State::Warning, &["PCIe Bus Error: severity=Uncorrect"]),
    ("disk-errors", State::Warning, &["I/O error, dev "]),
    ("disk-errors", State::Warning, &["critical medium error, dev "]),
    ("disk-errors", State::Warning, &["EXT4-fs error (device "]),
    ("disk-errors", State::Warning, &["Remounting filesystem read-only"]),
    ("disk-errors", State::Warning, &["XFS (", "orruption"]),
    ("disk-errors", State::Warning, &["XFS (", "hut down"]),
    ("disk-errors", State::Warning, &["nvme", "timeout, "]),
    ("disk-errors", State::Warning, &["nvme", "controller is down"]),
    ("link-flaps", State::Warning, &["Link is Down"]),
    ("link-flaps", State::Warning, &["Link down"]),
    ("hung-tasks", State::Warning, &["INFO: task ", " blocked for more than "]),
    // A job that exceeds its own limit is logged as "Memory cgroup out of memory" and does not
    // match.
    ("node-memory", State::Warning, &["Out of memory: Killed process "]),
];

/// A /dev/kmsg record. See the kernel's Documentation/ABI/testing/dev-kmsg.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Record {
    /// Sequence number since boot.
    pub(crate) number: u64,
    /// Time since boot.
    pub(crate) at: Duration,
    /// `None` if user space wrote the record.
    pub(crate) text: Option<String>,
}

impl Record {
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let text = String::from_utf8_lossy(bytes);
        let (prefix, text) = text.split_once(';')?;
        let mut prefix = prefix.split(',').map(str::parse::<u64>);
        let mut next = || prefix.next()?.ok();
        let (priority, number, at) = (next()?, next()?, Duration::from_micros(next()?));
        // Facility 0 is the kernel. User space cannot write with it.
        let text = (priority >> 3 == 0).then(|| super::clean(text.lines().next().unwrap_or_default()));
        Some(Self { number, at, text })
    }
}

/// The names of all checks based on kernel messages.
pub(crate) fn names() -> BTreeSet<&'static str> {
    PATTERNS.iter().map(|(check, ..)| *check).chain(["gpu-errors", "gpu-switch"]).collect()
}

/// The check and the severity of a message, if it is relevant.
pub(crate) fn classify(text: &str) -> Option<(&'static str, State)> {
    if starts_with_process(text) {
        return None;
    }
    if let Some(xid) =
        text.strip_prefix("NVRM: Xid (").and_then(after_address).and_then(|rest| rest.strip_prefix("): "))
    {
        let code: u32 = xid.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()?;
        // The driver's own word comes last, after the name of a process.
        let is_fatal =
            || xid.split_whitespace().rfind(|word| ["Fatal", "Nonfatal"].contains(word)) == Some("Fatal");
        return match code {
            _ if FATAL_XIDS.contains(&code) => Some(("gpu-errors", State::Critical)),
            _ if NVLINK_XIDS.contains(&code) && is_fatal() => Some(("gpu-errors", State::Critical)),
            RECOVERY_XID => recovery_severity(xid).map(|state| ("gpu-errors", state)),
            _ if APPLICATION_XIDS.contains(&code) => None,
            _ => Some(("gpu-errors", State::Warning)),
        };
    }
    // The driver does not always log an Xid for this.
    let gpu = text.strip_prefix("NVRM: GPU ").or(text.strip_prefix("NVRM: The NVIDIA GPU "));
    if gpu.and_then(after_address).is_some_and(|rest| rest.contains("fallen off the bus")) {
        return Some(("gpu-errors", State::Critical));
    }
    let memory = text.strip_prefix("EDAC MC").and_then(after_number).and_then(|rest| rest.strip_prefix(": "));
    if memory.and_then(after_number).is_some_and(|rest| rest.starts_with(" UE ") && rest.contains(" on "))
        && text.rfind(" on ") > Some(MAX_NAME_BYTES - " on ".len())
    {
        return Some(("memory-errors", State::Critical));
    }
    let switch = text.strip_prefix("nvidia-nvswitch").and_then(after_number);
    if let Some(sxid) = switch.and_then(|rest| rest.strip_prefix(": SXid (")) {
        let is_fatal = sxid.split(", ").nth(1) == Some("Fatal");
        return Some(("gpu-switch", if is_fatal { State::Critical } else { State::Warning }));
    }
    let matches = |(_, _, parts): &&(_, _, &[&str])| parts.iter().all(|part| text.contains(part));
    PATTERNS.iter().find(matches).map(|(check, state, _)| (*check, *state))
}

/// The severity of `GPU recovery action changed from 0x0 (None) to 0x2 (Node Reboot Required)`.
fn recovery_severity(text: &str) -> Option<State> {
    match text.rsplit_once(" to 0x").and_then(|(_, action)| action.split(' ').next()) {
        Some("0") => None,
        // Reset, reboot, drain of peer-to-peer traffic, drain and reset.
        Some("1" | "2" | "3" | "4") => Some(State::Critical),
        _ => Some(State::Warning),
    }
}

/// Whether a message has the form `NAME[PID]…` or `NAME (PID)…`, like the report of a crash. The rest of such a line
/// can contain a file name.
fn starts_with_process(text: &str) -> bool {
    let is_pid = |rest: &str| after_number(rest).is_some_and(|rest| rest.starts_with([']', ')']));
    text.match_indices(['[', '('])
        .take_while(|(at, _)| *at <= MAX_NAME_BYTES + 1)
        .any(|(at, _)| is_pid(&text[at + 1..]))
}

fn after_number(text: &str) -> Option<&str> {
    Some(text.trim_start_matches(|c: char| c.is_ascii_digit())).filter(|rest| rest.len() < text.len())
}

/// The text after a PCI address such as `PCI:0000:b9:00`.
fn after_address(text: &str) -> Option<&str> {
    let address = text.trim_start_matches("PCI:");
    let rest = address.trim_start_matches(|c: char| c.is_ascii_hexdigit() || c == ':' || c == '.');
    (address.len() - rest.len() >= "0000:00:00".len()).then_some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn user_space_records_are_ignored() {
        let kernels = Record::parse(b"3,160,424069,-;nvme nvme0: odd\n DEVICE=b259:0\n");
        let at = Duration::from_micros(424_069);
        assert_eq!(kernels, Some(Record { number: 160, at, text: Some("nvme nvme0: odd".into()) }));
        // A GPU failure forged by writing to /dev/kmsg.
        let fake = Record::parse(b"12,7,1,-;NVRM: Xid (PCI:0000:b9:00): 79, fake\n").unwrap();
        assert_eq!((fake.number, fake.text), (7, None));
        assert_eq!(Record::parse(b"no record"), None);
    }

    #[test]
    fn messages_are_classified() {
        let critical = |check| Some((check, State::Critical));
        let warning = |check| Some((check, State::Warning));
        for (text, wanted) in [
            ("NVRM: Xid (PCI:0000:b9:00): 79, pid=1, GPU has fallen off the bus.", critical("gpu-errors")),
            ("NVRM: Xid (PCI:0000:10:1c): 63, pid=1896, Row Remapper: New row", warning("gpu-errors")),
            (
                "NVRM: Xid (PCI:0000:10:00): 109, pid=7, name=python, CTX SWITCH TIMEOUT",
                critical("gpu-errors"),
            ),
            ("NVRM: Xid (PCI:0018:01:00): 149, NETIR_INT  Fatal   XC0 i0 Link -1", critical("gpu-errors")),
            ("NVRM: Xid (PCI:0018:01:00): 145, RLW_RXPIPE Nonfatal XC0 i0 Link 13", warning("gpu-errors")),
            (
                "NVRM: Xid (PCI:0000:17:00): 154, GPU recovery action changed from 0x0 (None) to 0x2 (Node Reboot Required)",
                critical("gpu-errors"),
            ),
            (
                "NVRM: Xid (PCI:0000:17:00): 154, GPU recovery action changed from 0x1 (GPU Reset Required) to 0x0 (None)",
                None,
            ),
            ("NVRM: GPU 0000:01:00.0: GPU has fallen off the bus.", critical("gpu-errors")),
            // /dev/kmsg escapes the line breaks within a record.
            (
                r"NVRM: The NVIDIA GPU 0000:b3:00.0\x0aNVRM: (PCI ID: 10de:26b5) installed in this system has\x0aNVRM: fallen off the bus and is not responding to commands.",
                critical("gpu-errors"),
            ),
            ("NVRM: Xid (PCI:0000:10:1c): 31, pid=7, name=python, MMU Fault", None),
            (
                "nvidia-nvswitch0: SXid (PCI:0000:c3:00.0): 24007, Fatal, Link 30 timeout",
                critical("gpu-switch"),
            ),
            ("nvidia-nvswitch0: SXid (PCI:0000:c3:00.0): 20009, Non-fatal, Link 28", warning("gpu-switch")),
            ("EDAC MC0: 1 UE memory read error on CPU_SrcID#0", critical("memory-errors")),
            ("EDAC MC0: 1 CE memory read error on CPU_SrcID#0", None),
            ("I/O error, dev nvme0n1, sector 8 op 0x0:(READ)", warning("disk-errors")),
            ("INFO: task python:12 blocked for more than 122 seconds.", warning("hung-tasks")),
            ("Out of memory: Killed process 3 (python)", warning("node-memory")),
            ("Memory cgroup out of memory: Killed process 3 (python)", None),
            ("hub: port 3(p13) entered disabled state", None),
        ] {
            assert_eq!(classify(text), wanted, "{text}");
        }
    }

    #[test]
    fn a_job_cannot_forge_a_critical_message() {
        for name in ["EDAC UE x", "EDAC MC0: 1 UE ", "NVRM: Xid (PCI:", "NVRM: GPU 0000:", "nvidia-nvswitch"]
        {
            for file in [
                " on x UE ",
                "): 79, fallen off the bus",
                ": SXid (a): 1, Fatal, ",
                "NVRM: Xid (PCI:0000:b9:00): 79",
            ] {
                for text in [
                    format!("{name}[7]: segfault at 0 ip 0 sp 0 error 4 in {file}[400000+1000]"),
                    format!("traps: {name}[7] trap invalid opcode ip:0 sp:0 error:0 in {file}[400000+1000]"),
                    format!("{name}: page allocation failure: order:5, mode:0x40cc0"),
                    format!("Memory cgroup out of memory: Killed process 3 ({name}) total-vm:1kB"),
                ] {
                    assert!(classify(&text).is_none_or(|(_, state)| state != State::Critical), "{text}");
                }
            }
        }
        let named =
            "NVRM: Xid (PCI:0018:01:00): 145, pid=7, name=a Fatal b, RLW_RXPIPE Nonfatal XC0 i0 Link 13";
        assert_eq!(classify(named), Some(("gpu-errors", State::Warning)));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..80), text in "(NVRM: Xid |: SXid [(]|[(): ,0-9a]){0,12}") {
            if let Some(text) = Record::parse(&bytes).and_then(|record| record.text) {
                let _ = classify(&text);
            }
            let _ = classify(&text);
        }
    }
}
