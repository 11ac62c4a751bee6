//! The configuration files of earlier releases still load, and Firefly writes them back with the current keys.

use super::NodeConfig;
use crate::role_settings::RoleSettings;
use firefly_context::ClusterDescription;
use firefly_types::config::{laid_over, load};
use fs3_mgmtd::MgmtdSettings;
use scheduler_server::{Policy, policy_over};
use serde::Serialize;
use serde::de::DeserializeOwned;
use toml::{Table, Value};

const KEYS_0_2_0: &str = include_str!("keys-0.2.0.toml");
const KEYS_0_3_0: &str = include_str!("keys-0.3.0.toml");
const KEYS_0_4_0: &str = include_str!("keys-0.4.0.toml");

fn released(keys: &str, table: &str) -> Value {
    keys.parse::<Table>().unwrap().remove(table).unwrap()
}

/// Pairs of a former key and the current one.
fn renamed_keys() -> Vec<(String, String)> {
    let renamed: Table = released(KEYS_0_3_0, "renamed").try_into().unwrap();
    renamed.into_iter().map(|(former, current)| (former, current.try_into().unwrap())).collect()
}

/// Loads `config` from a file, and returns what Firefly would write for the result.
fn reload<T: Serialize + DeserializeOwned>(config: &Value) -> Result<Value, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, toml::to_string(config).unwrap()).unwrap();
    let parsed: T = load(file.path()).map_err(|error| error.to_string())?;
    Ok(Value::try_from(parsed).unwrap())
}

/// The path and value of every key that is not a table.
fn leaves(config: &Value) -> Vec<(Vec<String>, Value)> {
    let Some(table) = config.as_table() else { return vec![(Vec::new(), config.clone())] };
    let below = |(key, value): (&String, &Value)| {
        let key = key.clone();
        leaves(value).into_iter().map(move |(path, leaf)| ([vec![key.clone()], path].concat(), leaf))
    };
    table.iter().flat_map(below).collect()
}

/// A copy of `config` after `edit` has changed the table that contains `path`.
fn edited(config: &Value, path: &[String], edit: impl FnOnce(&mut Table)) -> Value {
    let mut config = config.clone();
    let parent = path[..path.len() - 1].iter().fold(&mut config, |table, key| &mut table[key]);
    edit(parent.as_table_mut().unwrap());
    config
}

fn assert_keys_have_effect<T: Serialize + DeserializeOwned>(config: &Value) {
    let written = reload::<T>(config).unwrap();
    let written_leaves = leaves(&written);
    for leaf in leaves(config) {
        let mut expected = leaf.clone();
        let key = expected.0.last_mut().unwrap();
        if let Some((_, current)) = renamed_keys().into_iter().find(|(former, _)| former == key) {
            *key = current;
        }
        assert!(written_leaves.contains(&expected), "{leaf:?} is lost, or written under another name");
        let without = edited(config, &leaf.0, |table| drop(table.remove(leaf.0.last().unwrap())));
        assert_ne!(reload::<T>(&without).as_ref(), Ok(&written), "{leaf:?} has no effect");
    }
}

#[test]
fn every_released_key_has_its_effect_and_is_written_under_its_current_name() {
    for keys in [KEYS_0_2_0, KEYS_0_3_0, KEYS_0_4_0] {
        assert_keys_have_effect::<NodeConfig>(&released(keys, "node"));
        assert_keys_have_effect::<ClusterDescription>(&released(keys, "cluster"));
    }
}

#[test]
fn a_current_name_equals_the_former_name_and_both_together_are_refused() {
    let config = released(KEYS_0_2_0, "node");
    let expected = reload::<NodeConfig>(&config).unwrap();
    for (former, current) in &renamed_keys() {
        let (path, value) =
            leaves(&config).into_iter().find(|(path, _)| path.last().unwrap() == former).unwrap();
        let both = edited(&config, &path, |table| drop(table.insert(current.clone(), value)));
        let error = reload::<NodeConfig>(&both).unwrap_err();
        assert!(error.contains(&format!("both `{current}` and its former name `{former}`")), "{error}");
        let renamed = edited(&both, &path, |table| drop(table.remove(former)));
        assert_eq!(reload::<NodeConfig>(&renamed).as_ref(), Ok(&expected), "{current}");
    }
}

#[test]
fn overrides_from_etcd_accept_either_name_but_not_both() {
    let max_delay = |text: &str| policy_over(&Policy::default(), text).map(|policy| policy.restart_max_ms);
    assert_eq!(max_delay("restart_most_ms = 7000"), Ok(7000));
    assert_eq!(max_delay("restart_max_ms = 8000"), Ok(8000));
    let error = max_delay("restart_most_ms = 7000\nrestart_max_ms = 8000").unwrap_err();
    assert!(error.contains("both `restart_max_ms` and its former name"), "{error}");

    let settings = MgmtdSettings::new(vec![firefly_types::NodeId(3)]);
    for key in ["reunite_ms", "replica_wait_ms"] {
        let overridden = laid_over(&settings, &format!("timing.{key} = 70")).unwrap();
        assert_eq!(overridden.timing.replica_wait_ms, 70, "{key}");
    }
}

#[test]
fn role_settings_in_an_old_backup_load() {
    let settings = RoleSettings::parse("meta.coding_delay_s = 7\npolicy.most_avoided = 8").unwrap();
    assert_eq!((settings.meta.erasure_coding_delay_s, settings.policy.max_avoided_nodes), (7, 8));
}
