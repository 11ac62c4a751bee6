//! How ranks on other nodes are reached, as the environment describes it.
//!
//! | variable | what |
//! | --- | --- |
//! | `FIREFLY_TRANSPORT`, `FIREFLY_RDMA_DEVICES` | see `firefly_net`; they win over NCCL's |
//! | `FIREFLY_SOCKETS` | TCP connections between two ranks, 1 to 16; default 1 |
//! | `FIREFLY_DEVICE` | PCI address of the device whose tensors the group carries: adapters near to it are used |
//! | `NCCL_IB_DISABLE` | 1: TCP |
//! | `NCCL_IB_HCA` | devices, as NCCL reads it: prefixes; `=` in front: whole names; `^`: all others |
//! | `NCCL_IB_SL`, `NCCL_IB_TC` | service level (0 to 15) and traffic class (0 to 255) of packets |
//! | `NCCL_IB_TIMEOUT`, `NCCL_IB_RETRY_CNT` | how long a path may fail, in verbs' units |
//!
//! NCCL's variables count only if nothing has opened the process's network before: in a trainer,
//! reduce is the first. Where they come too late, or make no sense, that is said, and the group forms without them.

use crate::ReduceError;
use crate::comm::Config;
use firefly_net::{ChannelOptions, Common, Fabric, FabricError, MOST_SOCKETS, Near, NetOptions, Transport};
use std::sync::Once;

/// What NCCL's variables say about the network; `None` if there are none.
fn from_nccl(
    variable: &dyn Fn(&str) -> Option<String>,
    devices: &dyn Fn() -> Vec<String>,
) -> Option<NetOptions> {
    let mut options = NetOptions::default();
    let mut any = false;
    let mut number = |name: &str, most: u32| -> Option<u32> {
        let text = variable(name)?;
        let number = text.trim().parse::<u32>().ok().filter(|n| *n <= most);
        match number {
            Some(_) => any = true,
            None => tracing::warn!("{name}={text} has no effect: it must be a number of at most {most}"),
        }
        number
    };
    if number("NCCL_IB_DISABLE", u32::MAX).is_some_and(|n| n != 0) {
        options.transport = Transport::Tcp;
    }
    if let Some(level) = number("NCCL_IB_SL", 15) {
        options.collective.service_level = level as u8;
    }
    if let Some(class) = number("NCCL_IB_TC", 255) {
        options.collective.traffic_class = class as u8;
    }
    if let Some(timeout) = number("NCCL_IB_TIMEOUT", u32::MAX) {
        // To NCCL, what is no time limit means none; 31 is over two hours, seven times.
        options.collective_timeout = Some(if (1..=22).contains(&timeout) { timeout as u8 } else { 31 });
    }
    if let Some(retries) = number("NCCL_IB_RETRY_CNT", 7) {
        options.collective_retries = Some(retries as u8);
    }
    if let Some(text) = variable("NCCL_IB_HCA") {
        any = true;
        let text = text.trim();
        let (others, text) = text.strip_prefix('^').map_or((false, text), |rest| (true, rest));
        let (whole, text) = text.strip_prefix('=').map_or((false, text), |rest| (true, rest));
        let names: Vec<&str> = text.split(',').map(str::trim).filter(|name| !name.is_empty()).collect();
        let split = |name: &str| match name.split_once(':') {
            Some((name, port)) => (name.to_owned(), Some(port.to_owned())),
            None => (name.to_owned(), None),
        };
        if others {
            let excluded = |device: &String| {
                names.iter().map(|n| split(n).0).any(|n| match whole {
                    true => *device == n,
                    false => device.starts_with(&n),
                })
            };
            options.devices = devices().into_iter().filter(|device| !excluded(device)).collect();
            if options.devices.is_empty() {
                options.transport = Transport::Tcp;
            }
        } else {
            let here = devices();
            let is_here =
                |name: &str| here.iter().any(|d| if whole { d == name } else { d.starts_with(name) });
            options.devices = names
                .into_iter()
                .map(split)
                .filter(|(name, _)| is_here(name))
                .map(|(name, port)| {
                    let prefix = if whole { "" } else { "*" };
                    port.map_or_else(|| format!("{name}{prefix}"), |port| format!("{name}{prefix}:{port}"))
                })
                .collect();
            if options.devices.is_empty() {
                tracing::warn!("NCCL_IB_HCA={text} matches no adapter on this machine: falling back to TCP");
                options.transport = Transport::Tcp;
            }
        }
    }
    any.then_some(options)
}

fn sockets(variable: &dyn Fn(&str) -> Option<String>) -> Result<usize, ReduceError> {
    let Some(text) = variable("FIREFLY_SOCKETS") else { return Ok(1) };
    text.trim().parse().ok().filter(|n| (1..=MOST_SOCKETS).contains(n)).ok_or_else(|| {
        ReduceError::invalid(format!(
            "FIREFLY_SOCKETS must be a number from 1 to {MOST_SOCKETS}, not {text:?}"
        ))
    })
}

/// RDMA devices of this machine, by name.
fn devices() -> Vec<String> {
    let entries = std::fs::read_dir("/sys/class/infiniband").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Opens the process's network by NCCL's variables, once.
fn install() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let installed = from_nccl(&variable, &devices).map(Fabric::install);
        match installed {
            None | Some(Ok(())) => {}
            Some(Err(FabricError::InUse)) => {
                tracing::warn!("NCCL_IB_* have no effect: the process's network was already initialised");
            }
            Some(Err(error)) => tracing::warn!(%error, "NCCL_IB_* have no effect"),
        }
    });
}

/// Says it where a machine has RDMA adapters and other nodes are reached without: jobs are slow then, and nobody would
/// know why.
pub(crate) fn tell_of_tcp(options: &ChannelOptions, why: &str) {
    if options.fabric.options().transport != Transport::Tcp && !devices().is_empty() {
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

    fn nccl(set: &[(&str, &str)]) -> Option<NetOptions> {
        let variable = |name: &str| set.iter().find(|(n, _)| *n == name).map(|(_, v)| (*v).to_owned());
        from_nccl(&variable, &|| ["mlx5_0", "mlx5_1", "rxe0"].map(str::to_owned).to_vec())
    }

    fn devices_of(hca: &str) -> Vec<String> {
        nccl(&[("NCCL_IB_HCA", hca)]).unwrap().devices
    }

    #[test]
    fn nccls_variables_are_honoured() {
        assert_eq!(nccl(&[]), None);
        let off = nccl(&[("NCCL_IB_DISABLE", "1")]).unwrap();
        assert_eq!(off.transport, Transport::Tcp);
        assert_eq!(nccl(&[("NCCL_IB_DISABLE", "0")]).unwrap().transport, Transport::Auto);
        let marked = nccl(&[("NCCL_IB_SL", "3"), ("NCCL_IB_TC", "106")]).unwrap();
        assert_eq!((marked.collective.service_level, marked.collective.traffic_class), (3, 106));
        let patient = nccl(&[("NCCL_IB_TIMEOUT", "22"), ("NCCL_IB_RETRY_CNT", "6")]).unwrap();
        assert_eq!((patient.collective_timeout, patient.collective_retries), (Some(22), Some(6)));
        for endless in ["0", "23"] {
            assert_eq!(nccl(&[("NCCL_IB_TIMEOUT", endless)]).unwrap().collective_timeout, Some(31));
        }
        assert_eq!(devices_of("mlx5"), ["mlx5*"]);
        assert_eq!(devices_of("=mlx5_0, mlx5_1:1"), ["mlx5_0", "mlx5_1:1"]);
        assert_eq!(devices_of("mlx5_1:2"), ["mlx5_1*:2"]);
        assert_eq!(devices_of("^mlx5_1"), ["mlx5_0", "rxe0"]);
        assert_eq!(devices_of("^=mlx5,rxe0"), ["mlx5_0", "mlx5_1"]);
        for none in ["^mlx5,rxe", "=mlx5", "irdma"] {
            assert_eq!(nccl(&[("NCCL_IB_HCA", none)]).unwrap().transport, Transport::Tcp, "{none}");
        }
        // A trainer that NCCL takes as it is starts here, too.
        for odd in [("NCCL_IB_SL", "16"), ("NCCL_IB_TC", "256"), ("NCCL_IB_DISABLE", "yes")] {
            assert_eq!(nccl(&[odd]), None, "{odd:?}");
        }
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
