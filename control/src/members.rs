//! The addresses of a role's servers: those configured, and those learned from the leader.

use crate::address::{is_any, parse_address};
use crate::finder::Discovery;
use crate::redirects::redirect;
use firefly_proto::store::Server;
use firefly_types::atomic_file::{self, Durability, Mode};
use firefly_types::lock;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

/// The directory in which this process saves learned addresses.
pub(crate) static CACHE_DIR: OnceLock<PathBuf> = OnceLock::new();

/// Saves learned addresses in `cache_dir` for the next start, because the configured servers may be gone by
/// then.
pub fn set_address_cache(cache_dir: PathBuf) {
    // The first call wins: a process belongs to one cluster.
    let _ = CACHE_DIR.set(cache_dir);
}

/// The configuration directory of a machine, whose redirects apply to all users.
const MACHINE_DIR: &str = "/etc/firefly";

/// The `configured` addresses of a role's servers, and those that this machine has learned.
pub fn known_addresses(configured: &str) -> Vec<String> {
    Members::new(configured).map(|members| members.all()).unwrap_or_default()
}

/// An invalid address in a configuration.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0:?} is not a valid address: expected HOST:PORT, or a comma-separated list of them")]
pub struct AddressError(pub String);

/// The servers of one role.
#[derive(Debug)]
pub(crate) struct Members {
    configured: Vec<String>,
    /// Service discovery, instead of configured addresses.
    pub(crate) discovery: Option<Discovery>,
    /// The learned addresses, by member id.
    learned: Mutex<BTreeMap<u64, String>>,
    /// The file that saves them for the next start.
    cache_file: Option<PathBuf>,
    /// The addresses in files at the last search: redirects, and those that other links have saved.
    from_files: Mutex<Vec<String>>,
}

impl Members {
    /// The configured servers (comma-separated `host:port`), and those learned earlier.
    pub(crate) fn new(configured: &str) -> Result<Self, AddressError> {
        Self::remembered(configured, CACHE_DIR.get().map(PathBuf::as_path))
    }

    fn remembered(configured: &str, cache_dir: Option<&Path>) -> Result<Self, AddressError> {
        let discovery = Discovery::named(configured);
        let address = |text: &str| match discovery {
            Some(_) => Some(text.to_owned()),
            None => parse_address(text).map(str::to_owned),
        };
        let addresses: Option<Vec<String>> = configured.split(',').map(address).collect();
        let mut configured = addresses.ok_or_else(|| AddressError(configured.to_owned()))?;
        // The file name depends on the configuration, so that a reconfigured or copied cluster does not use
        // the old servers.
        let cache_file =
            cache_dir.map(|cache_dir| cache_dir.join(format!("servers-{:016x}", fingerprint(&configured))));
        if discovery.is_some() {
            configured.clear();
        }
        let learned = Mutex::new(read_cache(cache_file.as_deref()));
        Ok(Self { configured, discovery, learned, cache_file, from_files: Mutex::default() })
    }

    /// All addresses, after reading the files again. Another link may have refreshed its list later than this one.
    pub(crate) fn candidates(&self) -> Vec<String> {
        let dirs =
            self.cache_file.as_deref().and_then(Path::parent).into_iter().chain([Path::new(MACHINE_DIR)]);
        let redirected =
            dirs.flat_map(|dir| self.configured.iter().filter_map(|address| redirect(dir, address)));
        let known = lock(&self.learned).clone();
        let saved = read_cache(self.cache_file.as_deref()).into_values();
        let saved = saved.filter(|address| !known.values().any(|other| other == address));
        *lock(&self.from_files) = redirected.chain(saved).collect();
        self.all()
    }

    /// All addresses.
    pub(crate) fn all(&self) -> Vec<String> {
        let mut all = self.configured.clone();
        for address in lock(&self.learned).values().chain(lock(&self.from_files).iter()) {
            if !all.contains(address) {
                all.push(address.clone());
            }
        }
        all
    }

    /// Updates the list from the leader's reply, in which some addresses may be unknown.
    pub(crate) fn learn(&self, servers: Vec<Server>) {
        let mut learned = lock(&self.learned);
        let known = |Server { id, address }: Server| {
            let address = parse_address(&address).filter(|it| !is_any(it)).map(str::to_owned);
            Some((id, address.or_else(|| learned.get(&id).cloned())?))
        };
        let newest: BTreeMap<u64, String> = servers.into_iter().filter_map(known).collect();
        if newest.is_empty() || newest == *learned {
            return;
        }
        tracing::debug!(servers = ?newest.values(), "the list of servers has changed");
        let text: String = newest.iter().map(|(id, address)| format!("{id} {address}\n")).collect();
        *learned = newest;
        if let Some(path) = &self.cache_file
            && let Err(error) = write(path, &text)
        {
            tracing::debug!(%error, path = %path.display(), "cannot save the server addresses");
        }
    }
}

fn fingerprint(addresses: &[String]) -> u64 {
    firefly_types::hash::fnv1a(addresses.join(",").as_bytes())
}

fn read_cache(file: Option<&Path>) -> BTreeMap<u64, String> {
    let text = file.and_then(|path| std::fs::read_to_string(path).ok()).unwrap_or_default();
    text.lines().filter_map(read_line).collect()
}

fn read_line(line: &str) -> Option<(u64, String)> {
    let (id, address) = line.split_once(' ')?;
    Some((id.parse().ok()?, parse_address(address)?.to_owned()))
}

pub(crate) fn write(path: &Path, text: &str) -> io::Result<()> {
    // Several links of several processes may write it at once.
    atomic_file::replace_shared(path, text, Mode::DEFAULT, Durability::Unsynced)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(id: u64, address: &str) -> Server {
        Server { id, address: address.to_owned() }
    }

    #[test]
    fn learned_addresses_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let cache_dir = Some(dir.path());
        let members = Members::remembered("one:1", cache_dir).unwrap();
        members.learn(vec![server(1, "one:1"), server(2, "two:1"), server(3, "0.0.0.0:1")]);
        // The leader temporarily does not know the second address.
        members.learn(vec![server(1, "one:1"), server(2, "")]);
        assert_eq!(members.all(), ["one:1", "two:1"]);
        let again = Members::remembered("http://one:1", cache_dir).unwrap();
        assert_eq!(again.all(), ["one:1", "two:1"]);
        assert_eq!(Members::remembered("other:1", cache_dir).unwrap().all(), ["other:1"], "another cluster");
        again.learn(vec![server(1, "one:1")]);
        assert_eq!(again.all(), ["one:1"], "the second was removed");
        again.learn(Vec::new());
        std::fs::write(again.cache_file.unwrap(), "\0\n2\nx y\n4 nowhere\n5 later:7400\n").unwrap();
        assert_eq!(
            Members::remembered("one:1", cache_dir).unwrap().all(),
            ["one:1", "later:7400"],
            "damaged"
        );
    }

    #[test]
    fn a_search_uses_the_addresses_that_another_link_has_learned() {
        let dir = tempfile::tempdir().unwrap();
        let [late, other] = [(); 2].map(|()| Members::remembered("one:1", Some(dir.path())).unwrap());
        other.learn(vec![server(1, "one:1"), server(2, "two:1")]);
        assert_eq!(late.candidates(), ["one:1", "two:1"]);
    }

    #[test]
    fn a_redirect_adds_an_address_for_running_processes() {
        let dir = tempfile::tempdir().unwrap();
        let members = Members::remembered("one:1,[fd00::2]:2", Some(dir.path())).unwrap();
        crate::set_redirect(dir.path(), "fd00::2", "fd00::9".parse().ok()).unwrap();
        assert_eq!(members.candidates(), ["one:1", "[fd00::2]:2", "[fd00::9]:2"]);
        crate::set_redirect(dir.path(), "fd00::2", None).unwrap();
        assert_eq!(members.candidates(), ["one:1", "[fd00::2]:2"]);
    }

    #[test]
    fn invalid_configured_addresses_are_rejected() {
        assert_eq!(Members::new("a:1, http://b:2/").unwrap().all(), ["a:1", "b:2"]);
        for wrong in ["nowhere", "a:1,", "", "a:1;b:2"] {
            assert_eq!(Members::new(wrong).unwrap_err(), AddressError(wrong.to_owned()));
        }
    }
}
