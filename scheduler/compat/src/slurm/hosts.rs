//! Slurm's host lists: `gpu[01-04,07],login`.

use firefly_context::{Authenticated, sentence};
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{ListNodesRequest, Node};
use firefly_types::NodeId;
use std::collections::BTreeMap;
use std::str::FromStr;

/// The maximum number of nodes of a job.
const MAX_HOSTS: usize = 16_384;
/// The maximum length of a DNS name.
const MAX_NAME_BYTES: usize = 253;

/// An expanded host list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Hosts(pub(super) Vec<String>);

impl FromStr for Hosts {
    type Err = String;

    fn from_str(list: &str) -> Result<Self, String> {
        let mut all = Vec::new();
        for item in items(list) {
            let names = expand(item, MAX_HOSTS - all.len());
            all.extend(names.ok_or(format!(
                "invalid host list: use a form such as gpu[01-04,07],login, with at most {MAX_HOSTS} hosts"
            ))?);
        }
        Ok(Self(all))
    }
}

/// Splits a list at the commas outside brackets.
pub(super) fn items(list: &str) -> impl Iterator<Item = &str> {
    let mut inside = false;
    let ends = move |c: char| {
        inside = c == '[' || (inside && c != ']');
        c == ',' && !inside
    };
    list.split(ends).filter(|item| !item.is_empty())
}

/// Expands one item. `None` if it is malformed or has more than `limit` names.
fn expand(item: &str, limit: usize) -> Option<Vec<String>> {
    let (mut names, mut rest) = (vec![String::new()], item);
    while let Some((prefix, suffix)) = rest.split_once('[') {
        let (ranges, suffix) = suffix.split_once(']')?;
        let mut numbers = Vec::new();
        for range in ranges.split(',') {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let (width, first, last) = (first.len(), first.parse::<u32>().ok()?, last.parse::<u32>().ok()?);
            let count = numbers.len() + last.checked_sub(first)? as usize + 1;
            if count * names.len() > limit || names[0].len() + prefix.len() + width > MAX_NAME_BYTES {
                return None;
            }
            numbers.extend((first..=last).map(|number| format!("{number:0width$}")));
        }
        names =
            names.iter().flat_map(|name| numbers.iter().map(move |n| format!("{name}{prefix}{n}"))).collect();
        rest = suffix;
    }
    let is_valid = |name: &String| name.len() + rest.len() <= MAX_NAME_BYTES && !name.contains(']');
    (names.len() <= limit && names.iter().all(is_valid) && !rest.contains(']'))
        .then(|| names.into_iter().map(|name| name + rest).collect())
}

/// Compresses names into a host list, keeping their order.
pub(super) fn list<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    // Adjacent names with the same stem, with the first and last number of each consecutive range.
    let mut stems: Vec<(&str, Vec<(&str, &str)>)> = Vec::new();
    let follows = |last: &str, digits: &str| {
        last.parse::<u64>().is_ok_and(|n| format!("{:01$}", n + 1, last.len()) == digits)
    };
    for name in names {
        let (stem, digits) = name.split_at(name.trim_end_matches(|c: char| c.is_ascii_digit()).len());
        let is_numbered = digits.parse::<u32>().is_ok();
        match stems.last_mut().filter(|(known, ranges)| is_numbered && *known == stem && !ranges.is_empty()) {
            Some((_, ranges)) => match ranges.last_mut().filter(|(_, last)| follows(last, digits)) {
                Some(range) => range.1 = digits,
                None => ranges.push((digits, digits)),
            },
            None if is_numbered => stems.push((stem, vec![(digits, digits)])),
            None => stems.push((name, Vec::new())),
        }
    }
    let range = |(first, last): &(&str, &str)| {
        if first == last { (*first).to_owned() } else { format!("{first}-{last}") }
    };
    let item = |(stem, ranges): (&str, Vec<(&str, &str)>)| match ranges[..] {
        [] => stem.to_owned(),
        [(first, last)] if first == last => format!("{stem}{first}"),
        _ => format!("{stem}[{}]", ranges.iter().map(range).collect::<Vec<_>>().join(",")),
    };
    stems.into_iter().map(item).collect::<Vec<_>>().join(",")
}

pub(super) async fn all_nodes(scheduler: &mut SchedulerClient<Authenticated>) -> anyhow::Result<Vec<Node>> {
    Ok(scheduler.list_nodes(ListNodesRequest {}).await.map_err(|s| sentence(&s))?.into_inner().nodes)
}

/// Node names in Slurm's commands: host names, or node IDs if several nodes share a host.
#[derive(Debug, Default)]
pub(super) struct Names(BTreeMap<u32, String>);

impl Names {
    pub(super) fn new(nodes: &[Node]) -> Self {
        let mut hosts: BTreeMap<&str, usize> = BTreeMap::new();
        nodes.iter().for_each(|node| *hosts.entry(&node.host).or_default() += 1);
        let unique = nodes.iter().filter(|node| !node.host.is_empty() && hosts[node.host.as_str()] == 1);
        Self(unique.map(|node| (node.node_id, node.host.clone())).collect())
    }

    pub(super) fn of(&self, node: u32) -> String {
        self.0.get(&node).cloned().unwrap_or_else(|| NodeId(node).to_string())
    }

    /// Whether the node is among `hosts`, by its name or its id.
    pub(super) fn is_in(&self, node: u32, hosts: &Hosts) -> bool {
        hosts.0.contains(&self.of(node)) || hosts.0.contains(&NodeId(node).to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn ranges_keep_their_zeros_and_have_a_limit() {
        let names = |text: &str| text.parse::<Hosts>().map(|hosts| hosts.0.join(" "));
        assert_eq!(
            names("gpu[08-10,7],login,r[1-2]n[1-2]").unwrap(),
            "gpu08 gpu09 gpu10 gpu7 login r1n1 r1n2 r2n1 r2n2"
        );
        assert_eq!(
            list("gpu08 gpu09 gpu10 gpu12 login n9 n10 a1".split(' ')),
            "gpu[08-10,12],login,n[9-10],a1"
        );
        for invalid in ["n[1-", "n[3-1]", "n[]", "n]", "n[0-4000000000]", "a[0-999]b[0-999]", "a[1-16384],b"]
        {
            assert!(names(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn the_rules_for_a_name_apply_to_all_its_parts() {
        let half = "n".repeat(MAX_NAME_BYTES / 2);
        assert_eq!(format!("{half}[1]{half}").parse::<Hosts>().unwrap().0[0].len(), MAX_NAME_BYTES);
        for invalid in [format!("{half}[9-10]{half}"), "a]b[1]".into()] {
            assert!(invalid.parse::<Hosts>().is_err(), "{invalid}");
        }
    }

    proptest! {
        #[test]
        fn host_lists_round_trip(names in prop::collection::vec("[ab]{1,2}(0?[019]{1,2})?", 0..30)) {
            prop_assert_eq!(list(names.iter().map(String::as_str)).parse(), Ok(Hosts(names)));
        }

        #[test]
        fn no_text_gives_more_names_than_allowed(text in "[n\\[\\],0-9é-]{0,40}") {
            prop_assert!(text.parse::<Hosts>().unwrap_or_default().0.len() <= MAX_HOSTS);
        }
    }
}
