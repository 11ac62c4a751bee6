//! The addresses and host names by which a configuration names its own machine.

use super::NodeConfig;
use anyhow::{Context as _, Result, ensure};
use firefly_control::{host_of, parse_address};
use firefly_group::MemberSettings;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

/// Calls `visit` with the value of each key that holds a listen address.
fn visit_listens(table: &mut toml::Table, visit: &mut impl FnMut(&mut String)) {
    for (key, value) in table {
        match value {
            toml::Value::Table(inner) => visit_listens(inner, visit),
            toml::Value::String(text) if ["listen", "web_listen"].contains(&key.as_str()) => visit(text),
            _ => {}
        }
    }
}

impl NodeConfig {
    /// Reads a configuration file. A listen address with a host name becomes a wildcard address, until
    /// `ff serve` resolves it.
    pub fn load(path: &Path) -> Result<Self> {
        let mut table: toml::Table = firefly_context::input::configuration(path)?;
        let mut names: Vec<(u16, String)> = Vec::new();
        visit_listens(&mut table, &mut |text| {
            let named = parse_address(text).filter(|address| address.parse::<SocketAddr>().is_err());
            if let Some((host, Ok(port))) =
                named.and_then(|it| it.rsplit_once(':')).map(|(h, p)| (h, p.parse()))
            {
                names.push((port, host.to_owned()));
                *text = SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)).to_string();
            }
        });
        if names.is_empty() {
            // Errors from the text have line numbers.
            return firefly_context::input::configuration(path);
        }
        let mut config: Self = table.try_into().with_context(|| path.display().to_string())?;
        for (port, _) in &names {
            let users = config.listens_mut().filter(|listen| listen.port() == *port).count();
            ensure!(
                users == 1,
                "{}: several servers listen on port {port}: give each its own",
                path.display()
            );
        }
        config.listen_names = names.into_iter().collect();
        Ok(config)
    }

    /// The text of the configuration file.
    pub fn to_toml(&self) -> Result<String> {
        let text = toml::to_string_pretty(self)?;
        let with_name = |text: String, listen: SocketAddr| {
            text.replace(&format!(" = \"{listen}\"\n"), &format!(" = \"{}\"\n", self.endpoint(listen)))
        };
        Ok(self.clone().listens_mut().map(|listen| *listen).fold(text, with_name))
    }

    /// Makes every role listen on the address of the host `name`.
    pub fn listen_on_name(&mut self, name: &str) {
        self.listen_names = self.listens().iter().map(|listen| (listen.port(), name.to_owned())).collect();
    }

    /// One of the listen addresses as `host:port`, as the file has it.
    pub fn endpoint(&self, listen: SocketAddr) -> String {
        let name = self.listen_names.get(&listen.port());
        name.map_or_else(|| listen.to_string(), |name| format!("{name}:{}", listen.port()))
    }

    pub(crate) fn is_wildcard(&self, listen: SocketAddr) -> bool {
        listen.ip().is_unspecified() && !self.listen_names.contains_key(&listen.port())
    }

    /// Each host that may stand for this machine, and whether a role cannot start without it.
    pub(crate) fn own_hosts(&self) -> BTreeMap<String, bool> {
        let host = |listen: SocketAddr| {
            self.listen_names.get(&listen.port()).cloned().unwrap_or_else(|| listen.ip().to_string())
        };
        let mut copy = self.clone();
        let mut optional: Vec<String> = copy.listens_mut().map(|listen| host(*listen)).collect();
        // Others resolve an advertised name themselves.
        let advertised = copy.advertised_mut().filter(|address| address.parse::<SocketAddr>().is_ok());
        optional.extend(advertised.map(|address| host_of(address).to_owned()));
        optional.extend(self.agent.iter().map(|agent| agent.address.clone()));
        // The web UI and the metrics endpoint do not keep the roles from starting.
        copy.scheduler.iter_mut().for_each(|scheduler| scheduler.web_listen = None);
        let required = copy.listens().into_iter().map(|listen| (host(listen), true));
        optional.into_iter().map(|host| (host, false)).chain(required).collect()
    }

    /// All listen addresses, including that for metrics.
    pub(crate) fn listens_mut(&mut self) -> impl Iterator<Item = &mut SocketAddr> {
        let mut listens: Vec<&mut SocketAddr> = Vec::new();
        let mut members: Vec<&mut MemberSettings> = Vec::new();
        if let Some(manager) = &mut self.manager {
            listens.push(&mut manager.listen);
            members.extend(&mut manager.member);
        }
        if let Some(meta) = &mut self.meta {
            listens.push(&mut meta.listen);
            members.extend(&mut meta.member);
        }
        listens.extend(self.storage.as_mut().map(|storage| &mut storage.listen));
        if let Some(scheduler) = &mut self.scheduler {
            listens.push(&mut scheduler.listen);
            listens.extend(&mut scheduler.web_listen);
            members.extend(&mut scheduler.member);
        }
        let members = members.into_iter().map(|member| &mut member.listen);
        listens.into_iter().chain(members).chain(&mut self.metrics.listen)
    }

    /// The values of all `advertise` keys.
    pub(crate) fn advertised_mut(&mut self) -> impl Iterator<Item = &mut String> {
        let roles = [
            self.manager.as_mut().map(|s| (&mut s.advertise, s.member.as_mut())),
            self.meta.as_mut().map(|s| (&mut s.settings.advertise, s.member.as_mut())),
            self.storage.as_mut().map(|s| (&mut s.advertise, None)),
            self.scheduler.as_mut().map(|s| (&mut s.advertise, s.member.as_mut())),
        ];
        let keys = roles
            .into_iter()
            .flatten()
            .flat_map(|(own, member)| [Some(own), member.map(|m| &mut m.advertise)]);
        keys.flatten().flatten()
    }

    /// The directory that contains the roles' data directories. The node keeps its own small files there.
    pub(crate) fn state_dir(&self) -> &Path {
        self.data_dirs().next().and_then(Path::parent).unwrap_or(Path::new(""))
    }
}
