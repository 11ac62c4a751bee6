//! A machine in the arguments of `ff init`.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

/// An IP address in its canonical form, or a host name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host(pub(super) String);

impl Host {
    pub(super) fn is_name(&self) -> bool {
        self.0.parse::<IpAddr>().is_err()
    }

    /// The `host:port` that others connect to.
    pub(super) fn endpoint(&self, port: u16) -> String {
        if self.0.contains(':') { format!("[{self}]:{port}") } else { format!("{self}:{port}") }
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
            Ok(ip) => Ok(Self(ip.to_string())),
            // Its configuration would be `cluster.toml`.
            Err(_) if text == "cluster" => {
                Err("a machine cannot be named \"cluster\": use its full name or its address".into())
            }
            Err(_)
                if !text.contains(':') && firefly_control::parse_address(&format!("{text}:1")).is_some() =>
            {
                Ok(Self(text.to_owned()))
            }
            Err(_) => Err(format!(
                "invalid host name or IP address {text:?}: use the one by which other machines reach this one"
            )),
        }
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
