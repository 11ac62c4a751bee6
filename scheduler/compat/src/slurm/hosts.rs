//! Lists of hosts as Slurm writes them: `gpu[01-04,07],login`.

use firefly_proto::scheduler::Node;
use firefly_types::NodeId;
use std::collections::BTreeMap;
use std::str::FromStr;

/// As many as a job can have nodes.
const MOST: usize = 16_384;
/// Bytes of a name in the DNS.
const LONGEST: usize = 253;

/// The names that a list stands for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Hosts(pub(super) Vec<String>);

impl FromStr for Hosts {
    type Err = String;

    fn from_str(list: &str) -> Result<Self, String> {
        let mut all = Vec::new();
        for item in items(list) {
            let names = expand(item, MOST - all.len());
            all.extend(names.ok_or(format!(
                "invalid host list: use a form such as gpu[01-04,07],login, with at most {MOST} hosts"
            ))?);
        }
        Ok(Self(all))
    }
}

/// The parts between those commas that are not in brackets.
pub(super) fn items(list: &str) -> impl Iterator<Item = &str> {
    let mut inside = false;
    let ends = move |c: char| {
        inside = c == '[' || (inside && c != ']');
        c == ',' && !inside
    };
    list.split(ends).filter(|item| !item.is_empty())
}

/// `None` for a mistake, and for more than `most` names.
fn expand(item: &str, most: usize) -> Option<Vec<String>> {
    let (mut names, mut rest) = (vec![String::new()], item);
    while let Some((before, behind)) = rest.split_once('[') {
        let (ranges, behind) = behind.split_once(']')?;
        let mut numbers = Vec::new();
        for range in ranges.split(',') {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let (width, first, last) = (first.len(), first.parse::<u32>().ok()?, last.parse::<u32>().ok()?);
            let count = numbers.len() + last.checked_sub(first)? as usize + 1;
            if count * names.len() > most || names[0].len() + before.len() + width > LONGEST {
                return None;
            }
            numbers.extend((first..=last).map(|number| format!("{number:0width$}")));
        }
        names =
            names.iter().flat_map(|name| numbers.iter().map(move |n| format!("{name}{before}{n}"))).collect();
        rest = behind;
    }
    (names.len() <= most && rest.len() <= LONGEST && !rest.contains(']'))
        .then(|| names.into_iter().map(|name| name + rest).collect())
}

/// A list of these names, in their order.
pub(super) fn list<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    // Neighbours with the same stem, and the first and last number of each row among them.
    let mut stems: Vec<(&str, Vec<(&str, &str)>)> = Vec::new();
    let follows = |last: &str, digits: &str| {
        last.parse::<u64>().is_ok_and(|n| format!("{:01$}", n + 1, last.len()) == digits)
    };
    for name in names {
        let (stem, digits) = name.split_at(name.trim_end_matches(|c: char| c.is_ascii_digit()).len());
        let is_numbered = digits.parse::<u32>().is_ok();
        match stems.last_mut().filter(|(known, rows)| is_numbered && *known == stem && !rows.is_empty()) {
            Some((_, rows)) => match rows.last_mut().filter(|(_, last)| follows(last, digits)) {
                Some(row) => row.1 = digits,
                None => rows.push((digits, digits)),
            },
            None if is_numbered => stems.push((stem, vec![(digits, digits)])),
            None => stems.push((name, Vec::new())),
        }
    }
    let row = |(first, last): &(&str, &str)| {
        if first == last { (*first).to_owned() } else { format!("{first}-{last}") }
    };
    let item = |(stem, rows): (&str, Vec<(&str, &str)>)| match rows[..] {
        [] => stem.to_owned(),
        [(first, last)] if first == last => format!("{stem}{first}"),
        _ => format!("{stem}[{}]", rows.iter().map(row).collect::<Vec<_>>().join(",")),
    };
    stems.into_iter().map(item).collect::<Vec<_>>().join(",")
}

/// What Slurm's commands call the nodes: host names, or ids where several nodes are on one host.
#[derive(Debug, Default)]
pub(super) struct Names(BTreeMap<u32, String>);

impl Names {
    pub(super) fn new(nodes: &[Node]) -> Self {
        let mut hosts: BTreeMap<&str, usize> = BTreeMap::new();
        nodes.iter().for_each(|node| *hosts.entry(&node.host).or_default() += 1);
        let alone = nodes.iter().filter(|node| !node.host.is_empty() && hosts[node.host.as_str()] == 1);
        Self(alone.map(|node| (node.node_id, node.host.clone())).collect())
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
        for wrong in ["n[1-", "n[3-1]", "n[]", "n]", "n[0-4000000000]", "a[0-999]b[0-999]", "a[1-16384],b"] {
            assert!(names(wrong).is_err(), "{wrong}");
        }
    }

    proptest! {
        #[test]
        fn a_list_gives_its_names_back(names in prop::collection::vec("[ab]{1,2}(0?[019]{1,2})?", 0..30)) {
            prop_assert_eq!(list(names.iter().map(String::as_str)).parse(), Ok(Hosts(names)));
        }

        #[test]
        fn no_text_gives_more_names_than_allowed(text in "[n\\[\\],0-9é-]{0,40}") {
            prop_assert!(text.parse::<Hosts>().unwrap_or_default().0.len() <= MOST);
        }
    }
}
