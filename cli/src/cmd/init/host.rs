//! A machine in the arguments of `ff init`.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

/// An IP address or a host name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Host {
    Address(IpAddr),
    Name(String),
}

impl Host {
    /// The listen address. A name has a placeholder: see [`firefly_node::NodeConfig::listen_on_name`].
    pub(super) fn listen(&self, port: u16) -> SocketAddr {
        match self {
            Self::Address(ip) => SocketAddr::new(*ip, port),
            Self::Name(_) => SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), port),
        }
    }

    /// The `host:port` that others connect to.
    pub(super) fn endpoint(&self, port: u16) -> String {
        match self {
            Self::Address(_) => self.listen(port).to_string(),
            Self::Name(name) => format!("{name}:{port}"),
        }
    }
}

impl FromStr for Host {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        match text.parse::<IpAddr>() {
            Ok(ip) if ip.is_unspecified() => {
                Err(format!("other machines cannot reach {ip}: use a specific IP address"))
            }
            Ok(ip) => Ok(Self::Address(ip)),
            // Its configuration would be `cluster.toml`.
            Err(_) if text == "cluster" => {
                Err("a machine cannot be named \"cluster\": use its full name or its address".into())
            }
            Err(_)
                if !text.contains(':') && firefly_control::parse_address(&format!("{text}:1")).is_some() =>
            {
                Ok(Self::Name(text.to_owned()))
            }
            Err(_) => Err(format!(
                "invalid host name or IP address {text:?}: use the one by which other machines reach this one"
            )),
        }
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(ip) => ip.fmt(f),
            Self::Name(name) => name.fmt(f),
        }
    }
}
