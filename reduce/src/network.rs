//! How ranks on other nodes are reached, as the environment describes it.
//!
//! | variable | what |
//! | --- | --- |
//! | `FIREFLY_TRANSPORT`, `FIREFLY_RDMA_DEVICES` | see `firefly_net`; they win over NCCL's |
//! | `FIREFLY_SOCKETS` | TCP connections between two ranks, 1 to 16; default 1 |
//! | `FIREFLY_DEVICE` | PCI address of the device whose tensors the group carries: adapters near to it are used |
//! | [`HONOURED`] | as in NCCL; its other settings for the network are reported |
//!
//! NCCL's variables count only if nothing has opened the process's network before: in a trainer,
//! reduce is the first. Where they come too late, or make no sense, that is said, and the group forms without them.

use crate::ReduceError;
use crate::comm::Config;
use crate::nccl_settings::NcclSettings;
use firefly_net::{ChannelOptions, Common, Fabric, MOST_SOCKETS, Near, NetOptions, Transport};
use std::sync::Once;

/// The prefixes of NCCL's settings for the network. `python/firefly/_environment.py` reports its other settings.
const NETWORK_PREFIXES: [&str; 7] =
    ["NCCL_IB_", "NCCL_SOCKET_", "NCCL_NET", "NCCL_NSOCKS_", "NCCL_OOB_", "NCCL_CROSS_NIC", "NCCL_PSK"];
const HONOURED: [&str; 11] = [
    "NCCL_IB_DISABLE",
    "NCCL_IB_GID_INDEX",
    "NCCL_IB_HCA",
    "NCCL_IB_PKEY_VALUE",
    "NCCL_IB_RETRY_CNT",
    "NCCL_IB_SL",
    "NCCL_IB_TC",
    "NCCL_IB_TIMEOUT",
    "NCCL_NET",
    "NCCL_SOCKET_FAMILY",
    "NCCL_SOCKET_IFNAME",
];
/// NCCL's default: with seven retries, a path may be down for 30 s.
const DEFAULT_IB_TIMEOUT: u32 = 20;
/// It stands in for NCCL's infinite timeout, and gives 17 hours.
const MAX_IB_TIMEOUT: u32 = 31;

/// An RDMA device's name, and the number of one of its ports.
type Port = (String, u8);

/// The network options that NCCL's settings describe, on a machine with these ports.
fn from_nccl(settings: &NcclSettings, ports: &[Port]) -> NetOptions {
    let mut options = NetOptions::default();
    let byte = |name, max| settings.number(name, max).map(|number| number as u8);
    options.collective.service_level = byte("NCCL_IB_SL", 15).unwrap_or(0);
    options.collective.traffic_class = byte("NCCL_IB_TC", 255).unwrap_or(0);
    options.collective_retries = byte("NCCL_IB_RETRY_CNT", 7);
    options.gid_index = byte("NCCL_IB_GID_INDEX", 254);
    options.partition_key = settings.number("NCCL_IB_PKEY_VALUE", 0xffff).map(|key| key as u16);
    options.collective_timeout = Some(match settings.number("NCCL_IB_TIMEOUT", u32::MAX) {
        None => DEFAULT_IB_TIMEOUT,
        Some(0 | MAX_IB_TIMEOUT..) => MAX_IB_TIMEOUT,
        Some(timeout) => timeout,
    } as u8);
    let network = settings.text("NCCL_NET").unwrap_or("IB");
    if settings.is_on("NCCL_IB_DISABLE") || network.eq_ignore_ascii_case("Socket") {
        options.transport = Transport::Tcp;
        return options;
    }
    if !network.eq_ignore_ascii_case("IB") {
        tracing::warn!("NCCL_NET={network} has no effect: ffreduce loads no plugins, and uses verbs or TCP");
    }
    if let Some(list) = settings.text("NCCL_IB_HCA") {
        options.devices = select_ports(list, ports);
        if options.devices.is_empty() {
            tracing::warn!("NCCL_IB_HCA={list} matches no adapter on this machine: falling back to TCP");
            options.transport = Transport::Tcp;
        }
    }
    options
}

/// The ports that a value of `NCCL_IB_HCA` selects. Its entries are `device[:port[:rail[:plane]]]`.
fn select_ports(list: &str, ports: &[Port]) -> Vec<String> {
    let list = list.trim();
    let (excludes, list) = list.strip_prefix('^').map_or((false, list), |rest| (true, rest));
    let (exact, list) = list.strip_prefix('=').map_or((false, list), |rest| (true, rest));
    let is_listed = |(device, port): &Port| {
        list.split(',').map(str::trim).filter(|entry| !entry.is_empty()).any(|entry| {
            let mut fields = entry.split(':');
            let name = fields.next().unwrap_or_default();
            let has_name = if exact { device == name } else { device.starts_with(name) };
            has_name && fields.next().is_none_or(|field| field.is_empty() || field.parse() == Ok(*port))
        })
    };
    let selected = ports.iter().filter(|port| is_listed(port) != excludes);
    selected.map(|(device, port)| format!("{device}:{port}")).collect()
}

/// NCCL's settings for the network that ffreduce does not follow.
fn without_effect(settings: &NcclSettings) -> Vec<&str> {
    let concerns_network = |name: &&str| NETWORK_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    settings.names().filter(concerns_network).filter(|name| !HONOURED.contains(name)).collect()
}

fn sockets(variable: &dyn Fn(&str) -> Option<String>) -> Result<usize, ReduceError> {
    let Some(text) = variable("FIREFLY_SOCKETS") else { return Ok(1) };
    text.trim().parse().ok().filter(|n| (1..=MOST_SOCKETS).contains(n)).ok_or_else(|| {
        ReduceError::invalid(format!(
            "FIREFLY_SOCKETS must be a number from 1 to {MOST_SOCKETS}, not {text:?}"
        ))
    })
}

/// The ports of the RDMA devices that this process can open. A container may see others in sysfs too.
fn ports() -> Vec<Port> {
    let names = |directory: String| {
        let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok())
    };
    let mut found = Vec::new();
    for node in names("/dev/infiniband".into()) {
        let Ok(device) = std::fs::read_to_string(format!("/sys/class/infiniband_verbs/{node}/ibdev")) else {
            continue;
        };
        let numbers = names(format!("/sys/class/infiniband/{}/ports", device.trim()));
        found.extend(numbers.filter_map(|number| Some((device.trim().to_owned(), number.parse().ok()?))));
    }
    found
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Opens the process's network by NCCL's variables, once.
fn install() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let settings = NcclSettings::read();
        let ignored = without_effect(&settings).join(", ");
        if !ignored.is_empty() {
            tracing::warn!("these settings of NCCL have no effect on ffreduce: {ignored}");
        }
        let installed = Fabric::install(from_nccl(&settings, &ports()));
        if let Err(error) = installed
            && settings.names().any(|name| name.starts_with("NCCL_IB_"))
        {
            tracing::warn!(%error, "NCCL_IB_* have no effect");
        }
    });
}

/// Says it where a machine has RDMA adapters and other nodes are reached without: jobs are slow then, and nobody would
/// know why.
pub(crate) fn tell_of_tcp(options: &ChannelOptions, why: &str) {
    let has_adapters = std::fs::read_dir("/sys/class/infiniband").is_ok_and(|mut all| all.next().is_some());
    if options.fabric.options().transport != Transport::Tcp && has_adapters {
        tracing::warn!("using TCP between nodes although this machine has RDMA adapters: {why}");
    }
}

/// How the ranks of a group with `config` reach each other; so many of them are on other nodes.
pub(crate) fn options(config: &Config, remote: usize) -> Result<ChannelOptions, ReduceError> {
    let mut options = match &config.channels {
        Some(options) => options.clone(),
        None => {
            install();
            ChannelOptions::new(Fabric::shared(), sockets(&variable)?)
        }
    };
    let device = config.device.clone().or_else(|| variable("FIREFLY_DEVICE"));
    options.near = match &device {
        Some(address) => Near::device(address),
        None => Near::cores(),
    };
    if let (Some(address), false) = (&device, options.near.is_known()) {
        tracing::warn!(
            "no device found at PCI address {address:?}: RDMA adapters are selected without \
             regard to locality"
        );
    }
    options.common = Some(Common::new(remote));
    Ok(options)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nccl(file: &str) -> NetOptions {
        let ports = [("mlx5_0", 1), ("mlx5_0", 2), ("mlx5_1", 1), ("mlx5_10", 1), ("rxe0", 1)];
        from_nccl(
            &NcclSettings::default().with_file(file),
            &ports.map(|(device, port)| (device.into(), port)),
        )
    }

    #[test]
    fn nccls_variables_are_honoured() {
        let defaults = NetOptions { collective_timeout: Some(20), ..NetOptions::default() };
        for same in
            ["", "NCCL_IB_DISABLE=0", "NCCL_NET=IB", "NCCL_IB_SL=16", "NCCL_IB_TC=256", "NCCL_IB_DISABLE=yes"]
        {
            assert_eq!(nccl(same), defaults, "{same}");
        }
        for tcp in ["NCCL_IB_DISABLE=1", "NCCL_NET=socket", "NCCL_IB_HCA=^mlx5,rxe", "NCCL_IB_HCA==mlx5"] {
            assert_eq!(nccl(tcp).transport, Transport::Tcp, "{tcp}");
        }
        let set = nccl("NCCL_IB_SL=3\nNCCL_IB_TC=0x6a\nNCCL_IB_RETRY_CNT=6\nNCCL_IB_PKEY_VALUE=0x8111");
        assert_eq!((set.collective.service_level, set.collective.traffic_class), (3, 106));
        assert_eq!((set.collective_retries, set.partition_key), (Some(6), Some(0x8111)));
        assert_eq!(
            ["3", "-1"].map(|index| nccl(&format!("NCCL_IB_GID_INDEX={index}")).gid_index),
            [Some(3), None]
        );
        for (given, timeout) in [(0, 31), (1, 1), (23, 23), (32, 31)] {
            assert_eq!(nccl(&format!("NCCL_IB_TIMEOUT={given}")).collective_timeout, Some(timeout));
        }
    }

    #[test]
    fn adapters_are_selected_as_by_nccl() {
        for (list, selected) in [
            ("mlx5_1", "mlx5_1:1 mlx5_10:1"),
            ("=mlx5_0:2, mlx5_1", "mlx5_0:2 mlx5_1:1"),
            ("=mlx5_0:1:0:0,rxe0:1:0:1", "mlx5_0:1 rxe0:1"),
            ("=mlx5_0::0:0", "mlx5_0:1 mlx5_0:2"),
            ("^mlx5_0:2,mlx5_1", "mlx5_0:1 rxe0:1"),
            ("^=mlx5,mlx5_0,mlx5_1", "mlx5_10:1 rxe0:1"),
        ] {
            assert_eq!(nccl(&format!("NCCL_IB_HCA={list}")).devices.join(" "), selected, "{list}");
        }
    }

    #[test]
    fn other_settings_for_the_network_are_reported() {
        let file = "NCCL_IB_HCA=mlx5\nNCCL_IB_GID_INDEX=3\nNCCL_IB_FIFO_TC=3\nNCCL_ALGO=Ring\nNCCL_NET_PLUGIN=x\nNCCL_PSK=";
        let settings = NcclSettings::default().with_file(file);
        assert_eq!(without_effect(&settings), ["NCCL_IB_FIFO_TC", "NCCL_NET_PLUGIN"]);
    }

    #[test]
    fn sockets_are_a_small_number() {
        let of = |value: &'static str| sockets(&move |_| Some(value.into()));
        assert_eq!(sockets(&|_| None).unwrap(), 1);
        assert_eq!(of("4").unwrap(), 4);
        for bad in ["0", "17", "many"] {
            assert!(of(bad).unwrap_err().to_string().contains("FIREFLY_SOCKETS"));
        }
    }
}
