//! Where the servers of a role answer: as a configuration says, and as they said themselves.

use crate::address::{is_any, parse_address};
use crate::finder::Anywhere;
use firefly_proto::store::Server;
use firefly_types::lock;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};

/// Where this process keeps what it learns.
static MEMORY: OnceLock<PathBuf> = OnceLock::new();

/// From now on, what is learnt of servers is kept in `folder` for the next start: what was configured may be gone by then.
pub fn remember_in(folder: PathBuf) {
    // The first call counts: a process belongs to one cluster.
    let _ = MEMORY.set(folder);
}

/// What a configuration names is no address.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0:?} is not a valid address: expected HOST:PORT, or a comma-separated list of them")]
pub struct AddressError(pub String);

/// Servers of which one answers.
#[derive(Debug)]
pub(crate) struct Members {
    configured: Vec<String>,
    /// In place of those.
    pub(crate) anywhere: Option<Anywhere>,
    /// By number, what they said.
    learnt: Mutex<BTreeMap<u64, String>>,
    /// Keeps that for the next start: what was configured may be gone by then.
    memory: Option<PathBuf>,
}

impl Members {
    /// Those of a configuration: `host:port`, several with commas between; and those that were learnt before.
    pub(crate) fn new(configured: &str) -> Result<Self, AddressError> {
        Self::remembered(configured, MEMORY.get().map(PathBuf::as_path))
    }

    fn remembered(configured: &str, folder: Option<&Path>) -> Result<Self, AddressError> {
        let anywhere = Anywhere::named(configured);
        let address = |text: &str| match anywhere {
            Some(_) => Some(text.to_owned()),
            None => parse_address(text).map(str::to_owned),
        };
        let addresses: Option<Vec<String>> = configured.split(',').map(address).collect();
        let mut configured = addresses.ok_or_else(|| AddressError(configured.to_owned()))?;
        // Where other addresses are configured, or the cluster is a copy, the servers of before must not be looked for.
        let memory = folder.map(|folder| folder.join(format!("servers-{:016x}", fingerprint(&configured))));
        if anywhere.is_some() {
            configured.clear();
        }
        let learnt = memory.as_ref().and_then(|path| std::fs::read_to_string(path).ok()).unwrap_or_default();
        let learnt = Mutex::new(learnt.lines().filter_map(read_line).collect());
        Ok(Self { configured, anywhere, learnt, memory })
    }

    /// All addresses.
    pub(crate) fn all(&self) -> Vec<String> {
        let mut all = self.configured.clone();
        for address in lock(&self.learnt).values() {
            if !all.contains(address) {
                all.push(address.clone());
            }
        }
        all
    }

    /// The servers are these, by the word of the one that answers. It may not know the addresses of all.
    pub(crate) fn learn(&self, servers: Vec<Server>) {
        let mut learnt = lock(&self.learnt);
        let known = |Server { id, address }: Server| {
            let address = parse_address(&address).filter(|it| !is_any(it)).map(str::to_owned);
            Some((id, address.or_else(|| learnt.get(&id).cloned())?))
        };
        let newest: BTreeMap<u64, String> = servers.into_iter().filter_map(known).collect();
        if newest.is_empty() || newest == *learnt {
            return;
        }
        tracing::debug!(servers = ?newest.values(), "the list of servers has changed");
        let text: String = newest.iter().map(|(id, address)| format!("{id} {address}\n")).collect();
        *learnt = newest;
        if let Some(path) = &self.memory
            && let Err(error) = write(path, &text)
        {
            tracing::debug!(%error, path = %path.display(), "cannot save the server addresses");
        }
    }
}

/// FNV-1a: the same in every release.
fn fingerprint(addresses: &[String]) -> u64 {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    addresses.join(",").bytes().fold(0xcbf2_9ce4_8422_2325, step)
}

fn read_line(line: &str) -> Option<(u64, String)> {
    let (id, address) = line.split_once(' ')?;
    Some((id.parse().ok()?, parse_address(address)?.to_owned()))
}

fn write(path: &Path, text: &str) -> io::Result<()> {
    // Several links of several processes may write it at once.
    static WRITES: AtomicU64 = AtomicU64::new(0);
    let write = WRITES.fetch_add(1, Ordering::Relaxed);
    let new = path.with_extension(format!("{}-{write}.new", std::process::id()));
    std::fs::write(&new, text)?;
    std::fs::rename(&new, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(id: u64, address: &str) -> Server {
        Server { id, address: address.to_owned() }
    }

    #[test]
    fn what_was_learnt_outlives_the_process() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Some(dir.path());
        let members = Members::remembered("one:1", folder).unwrap();
        members.learn(vec![server(1, "one:1"), server(2, "two:1"), server(3, "0.0.0.0:1")]);
        // The one that answers does not know for the moment where the second is.
        members.learn(vec![server(1, "one:1"), server(2, "")]);
        assert_eq!(members.all(), ["one:1", "two:1"]);
        let again = Members::remembered("http://one:1", folder).unwrap();
        assert_eq!(again.all(), ["one:1", "two:1"]);
        assert_eq!(Members::remembered("other:1", folder).unwrap().all(), ["other:1"], "another cluster");
        again.learn(vec![server(1, "one:1")]);
        assert_eq!(again.all(), ["one:1"], "the second was removed");
        again.learn(Vec::new());
        std::fs::write(again.memory.unwrap(), "\0\n2\nx y\n4 nowhere\n5 later:7400\n").unwrap();
        assert_eq!(Members::remembered("one:1", folder).unwrap().all(), ["one:1", "later:7400"], "damaged");
    }

    #[test]
    fn a_configuration_names_addresses_or_is_refused() {
        assert_eq!(Members::new("a:1, http://b:2/").unwrap().all(), ["a:1", "b:2"]);
        for wrong in ["nowhere", "a:1,", "", "a:1;b:2"] {
            assert_eq!(Members::new(wrong).unwrap_err(), AddressError(wrong.to_owned()));
        }
    }
}
