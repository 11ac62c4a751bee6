//! Former keys of configuration files, stored policies and job files.
//!
//! The functions here convert them while a document is parsed, so all other code knows only the current keys. Files are
//! never rewritten. Release 0.5.0 accepts the current keys too, so a rollback needs no conversion.

use crate::job_array;
use serde::de::value::MapAccessDeserializer;
use serde::de::{DeserializeOwned, DeserializeSeed, Error as _, IntoDeserializer, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use std::collections::BTreeMap;
use std::marker::PhantomData;
use toml::Spanned;
use toml::de::{DeTable, DeValue, Error};

/// Pairs of a former key and the current one.
type Renames = &'static [(&'static str, &'static str)];

const POLICY: Renames = &[
    ("restart_first_ms", "restart_initial_ms"),
    ("restart_most_ms", "restart_max_ms"),
    ("most_unstable", "max_unstable_attempts"),
    ("finished_kept_ms", "finished_retention_ms"),
    ("finished_jobs_kept", "max_finished_jobs"),
    ("passing_permille", "overtake_permille"),
    ("displace", "preemption"),
    ("most_avoided", "max_avoided_nodes"),
];

/// The renamed keys of each table, after the paths at which the table occurs: in a node's file, in the overrides from
/// etcd, and in the role settings of a backup. Paths are exact, because some tables have user names as keys.
const CONFIGURATION: &[(&[&str], Renames)] = &[
    (&[""], &[("backup_keys", "backup_credentials_file")]),
    (&["manager.settings.timing", "timing"], &[("reunite_ms", "replica_wait_ms")]),
    (
        &["meta.settings", "meta"],
        &[("coding_delay_s", "erasure_coding_delay_s"), ("small_files", "inline_data_limit")],
    ),
    (
        &["scheduler"],
        &[("page", "web_listen"), ("page_certificate", "web_cert_file"), ("page_key", "web_key_file")],
    ),
    (&["scheduler.policy", "policy", ""], POLICY),
    (&["agent.limits"], &[("tmp_room", "tmp_capacity"), ("tmp_folder", "tmp_dir")]),
    (
        &["agent.checks"],
        &[
            ("off", "disabled"),
            ("every_ms", "interval_ms"),
            ("least_room", "min_free_space"),
            ("clock_off_ms", "max_clock_skew_ms"),
        ],
    ),
];

const JOB: Renames = &[
    ("working_directory", "workdir"),
    ("ranks_per_node", "ranks-per-node"),
    ("max_restarts", "max-restarts"),
    ("gpus_per_node", "gpus"),
    ("gpu_type", "gpu-type"),
    ("cores_per_node", "cores"),
    ("one_zone", "one-zone"),
    ("preempt_signal", "preempt-signal"),
    ("only_nodes", "on"),
    ("without_nodes", "not-on"),
    ("not_on", "not-on"),
    ("mail_user", "mail-user"),
    ("secret_env", "secret-env"),
    ("ports", "port"),
    ("pins", "pin"),
    ("mounts", "mount"),
    ("on_hang", "on-hang"),
    ("on_node_loss", "on-node-loss"),
    ("on_idle_gpus", "on-idle-gpus"),
    ("max_same_step_failures", "max-same-step-failures"),
    ("no_probe", "no-probe"),
    ("time_limit", "time-limit"),
    ("progress_timeout", "progress-timeout"),
    ("idle_timeout", "idle-timeout"),
    ("hang_timeout", "hang-timeout"),
    ("idle_gpus_timeout", "idle-gpus-timeout"),
];

/// Former keys of a job that held a bare number, with the current key and the number's unit.
const JOB_NUMBERS: &[(&str, &str, &str)] = &[
    ("memory_per_node_bytes", "memory", "B"),
    ("tmp_per_node_bytes", "tmp", "B"),
    ("grace_ms", "grace", "ms"),
    ("expected_ms", "expect", "ms"),
    ("time_limit_ms", "time-limit", "ms"),
    ("progress_timeout_ms", "progress-timeout", "ms"),
    ("idle_timeout_ms", "idle-timeout", "ms"),
    ("hang_timeout_ms", "hang-timeout", "ms"),
    ("idle_gpus_timeout_ms", "idle-gpus-timeout", "ms"),
];

/// Keys of a job for which 0 meant that the option is not set. The options themselves refuse 0.
const JOB_UNSET_BY_ZERO: [&str; 3] = ["hang_timeout_ms", "idle_gpus_timeout_ms", "max-same-step-failures"];

/// Parses a configuration, or a part of one. Errors show the line as it is in `text`.
pub fn configuration<T: DeserializeOwned>(text: &str) -> Result<T, Error> {
    parse(text, |root| {
        for (paths, renames) in CONFIGURATION {
            for path in *paths {
                table_at(root, path).map_or(Ok(()), |table| rename(table, renames))?;
            }
        }
        Ok(())
    })
}

/// Parses a job file. It also returns the line of each top-level key, for errors in the values of options.
pub fn job_file<T: DeserializeOwned>(text: &str) -> Result<(T, BTreeMap<String, usize>), Error> {
    let mut lines = BTreeMap::new();
    let file = parse(text, |job| {
        rename(job, JOB)?;
        for key in JOB_UNSET_BY_ZERO {
            if job.get(key).and_then(|value| integer(value.get_ref())) == Some(0) {
                job.remove(key);
            }
        }
        for (former, current, unit) in JOB_NUMBERS {
            // An exported file always had `grace_ms`, for example, which a user could override by adding `grace`.
            if let Some(number) = take_number(job, former)?.filter(|_| !job.contains_key(*current)) {
                set(job, current, number.span(), format!("{number}{unit}"));
            }
        }
        let is_suspendable = job.get("suspendable").and_then(|value| value.get_ref().as_bool()) == Some(true);
        if let Some(time) = take_number(job, "suspend_grace_ms")?.filter(|_| is_suspendable) {
            set(job, "suspendable", time.span(), format!("{time}ms"));
        }
        merge_array(job)?;
        let line = |offset: usize| text[..offset].matches('\n').count() + 1;
        lines.extend(job.keys().map(|key| (key.get_ref().to_string(), line(key.span().start))));
        Ok(())
    })?;
    Ok((file, lines))
}

/// Deserialises a policy from a format other than TOML: an event log, or the reply of a scheduler of 0.5.0.
pub fn policy<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<T, D::Error> {
    deserializer.deserialize_map(PolicyVisitor(PhantomData))
}

fn parse<T: DeserializeOwned>(
    text: &str,
    convert: impl FnOnce(&mut DeTable<'_>) -> Result<(), Error>,
) -> Result<T, Error> {
    let mut root = DeTable::parse(text)?;
    convert(root.get_mut())?;
    T::deserialize(root.into_deserializer()).map_err(|mut error| {
        error.set_input(Some(text));
        error
    })
}

fn table_at<'a, 'text>(root: &'a mut DeTable<'text>, path: &str) -> Option<&'a mut DeTable<'text>> {
    path.split_terminator('.').try_fold(root, |table, key| match table.get_mut(key)?.get_mut() {
        DeValue::Table(inner) => Some(inner),
        _ => None,
    })
}

fn rename(table: &mut DeTable<'_>, renames: Renames) -> Result<(), Error> {
    for (former, current) in renames {
        if let Some((key, value)) = table.remove_entry(*former)
            && table.insert(Spanned::new(key.span(), (*current).into()), value).is_some()
        {
            return Err(Error::custom(format!(
                "both `{current}` and its former name `{former}` are set; remove `{former}`"
            )));
        }
    }
    Ok(())
}

fn integer(value: &DeValue<'_>) -> Option<u64> {
    value.as_integer().and_then(|number| u64::from_str_radix(number.as_str(), number.radix()).ok())
}

fn take_number(table: &mut DeTable<'_>, key: &str) -> Result<Option<Spanned<u64>>, Error> {
    let Some(value) = table.remove(key) else { return Ok(None) };
    let number = integer(value.get_ref())
        .ok_or_else(|| Error::custom(format!("`{key}` must be a whole number that is not negative")))?;
    Ok(Some(Spanned::new(value.span(), number)))
}

fn set(table: &mut DeTable<'_>, key: &'static str, span: std::ops::Range<usize>, text: String) {
    table.insert(Spanned::new(span.clone(), key.into()), Spanned::new(span, DeValue::String(text.into())));
}

/// Merges a count in `array`, `array_numbers` and `array_parallel` into the syntax of `--array`.
fn merge_array(job: &mut DeTable<'_>) -> Result<(), Error> {
    let max_parallel = take_number(job, "array_parallel")?.map_or(0, Spanned::into_inner);
    let indices = job.remove("array_numbers");
    if job.get("array").is_some_and(|array| array.get_ref().is_str()) {
        return Ok(());
    }
    let span = indices.as_ref().or(job.get("array")).map(Spanned::span).unwrap_or_default();
    let count = take_number(job, "array")?.map_or(0, Spanned::into_inner);
    let indices = indices.as_ref().map_or(Some(""), |indices| indices.get_ref().as_str());
    let indices =
        indices.ok_or_else(|| Error::custom("`array_numbers` must be a string such as \"0-99:4\""))?;
    if let Some(array) = job_array::format(count, indices, max_parallel) {
        set(job, "array", span, array);
    }
    Ok(())
}

struct PolicyVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for PolicyVisitor<T> {
    type Value = T;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("a policy")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<T, A::Error> {
        T::deserialize(MapAccessDeserializer::new(PolicyKeys(map)))
    }
}

/// The entries of a policy under their current keys.
struct PolicyKeys<A>(A);

impl<'de, A: MapAccess<'de>> MapAccess<'de> for PolicyKeys<A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, A::Error> {
        let Some(key) = self.0.next_key::<String>()? else { return Ok(None) };
        let renamed = POLICY.iter().find(|(former, _)| *former == key);
        seed.deserialize(renamed.map_or(key.as_str(), |(_, current)| current).into_deserializer()).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.0.next_value_seed(seed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use toml::Table;

    #[test]
    fn keys_are_renamed_only_in_their_own_tables() {
        let text =
            |key: &str| format!("[scheduler.policy]\n{key} = []\nuser_priorities.displace = 1\n[x]\noff = 1");
        assert_eq!(configuration::<Table>(&text("displace")), text("preemption").parse());
    }

    #[test]
    fn an_error_shows_the_line_with_the_former_key() {
        let error = configuration::<BTreeMap<String, u32>>("a = 1\nmost_avoided = 'x'");
        let error = error.unwrap_err().to_string();
        assert!(error.contains("line 2") && error.contains("most_avoided = 'x'"), "{error}");
    }

    #[test]
    fn a_stored_policy_gets_the_current_keys() {
        let stored: Table = "displace = []\nborrow = true\nuser_priorities.displace = 1".parse().unwrap();
        let current = "preemption = []\nborrow = true\nuser_priorities.displace = 1".parse::<Table>();
        assert_eq!(policy(stored), current);
    }

    #[test]
    fn a_migrated_key_of_a_job_keeps_its_line() {
        let (_, lines) = job_file::<Table>("gpus_per_node = 2\n\narray = 8\ngrace_ms = 1").unwrap();
        assert_eq!([lines["gpus"], lines["array"], lines["grace"]], [1, 3, 4]);
    }

    #[test]
    fn former_keys_of_a_job_become_options() {
        for (former, current) in [
            ("gpus_per_node = 2\nenv.ports = '1'", "gpus = 2\nenv.ports = '1'"),
            ("grace_ms = 0\ntime_limit_ms = 1_500", "grace = '0ms'\ntime-limit = '1500ms'"),
            ("grace_ms = 10000\ngrace = '1m'", "grace = '1m'"),
            ("hang_timeout_ms = 0\narray = 0\narray_numbers = ''\nmax_same_step_failures = 0", ""),
            ("suspendable = true\nsuspend_grace_ms = 4", "suspendable = '4ms'"),
            ("suspendable = '1m'\nsuspend_grace_ms = 4", "suspendable = '1m'"),
            ("suspend_grace_ms = 4", ""),
            ("array = 8\narray_parallel = 2", "array = '8%2'"),
            ("array = 3\narray_numbers = '1,3,7'", "array = '1,3,7'"),
            ("array = 1\narray_numbers = '5'", "array = '5-5'"),
            ("array = '0-9'\narray_numbers = '5'\narray_parallel = 2", "array = '0-9'"),
        ] {
            assert_eq!(job_file::<Table>(former).map(|(job, _)| job), current.parse(), "{former}");
        }
        for (wrong, cause) in [
            ("gpus = 1\ngpus_per_node = 2", "remove `gpus_per_node`"),
            ("time_limit_ms = '2h'", "`time_limit_ms` must be a whole number"),
            ("array_numbers = 5", "`array_numbers` must be a string"),
        ] {
            let error = job_file::<Table>(wrong).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
