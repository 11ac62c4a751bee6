//! The variables with which an agent selects a rank's network interface. They are valid only on that node, so they
//! must not travel with the environment to job steps or to other jobs.

use std::collections::BTreeMap;

/// The variable that lists the defaults as `NAME=value`, separated by spaces.
pub const LIST: &str = "FIREFLY_NETWORK_DEFAULTS";
/// torchrun's `--rdzv-conf`. Its default concerns only the first task.
pub const RENDEZVOUS_OPTIONS: &str = "PET_RDZV_CONF";

type Variables = BTreeMap<String, String>;

/// The defaults that `env` lists.
pub fn listed(env: &Variables) -> impl Iterator<Item = (&str, &str)> {
    env.get(LIST).into_iter().flat_map(|list| list.split(' ')).filter_map(|entry| entry.split_once('='))
}

/// Sets the `defaults` that `env` lacks, and lists them.
pub fn add<'a>(env: &mut Variables, defaults: impl IntoIterator<Item = (&'a str, &'a str)>) {
    let mut added = Vec::new();
    for (name, value) in defaults {
        if !env.contains_key(name) {
            env.insert(name.to_owned(), value.to_owned());
            added.push(format!("{name}={value}"));
        }
    }
    if !added.is_empty() {
        env.insert(LIST.to_owned(), added.join(" "));
    }
}

/// Removes the list, and the defaults that the user has not changed.
pub fn remove(env: &mut Variables) {
    let list: Variables = env.remove_entry(LIST).into_iter().collect();
    env.retain(|name, value| !listed(&list).any(|default| default == (name, value)));
}

/// Whether this process has the variable only as its node's default.
pub fn is_default(name: &str) -> bool {
    let Ok(list) = std::env::var(LIST) else { return false };
    let is_listed = |value: String| list.split(' ').any(|entry| entry == format!("{name}={value}"));
    name == LIST || std::env::var(name).is_ok_and(is_listed)
}
