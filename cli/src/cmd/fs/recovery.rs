//! Recovery from lost disks: `ff fs chain promote`, and the problems that `ff status` lists.

use super::{print, with_fs};
use anyhow::{Context as _, Result, bail};
use firefly_context::{Global, routing, sentence};
use firefly_doctor::status::recovery;
use firefly_proto::mgmtd::administer_request::Order;
use firefly_proto::mgmtd::{AdministerRequest, DownChain, PromoteTarget, RecoveryReport, RoutingTable};
use firefly_types::ChainId;
use serde_json::{Value, json};

/// Unknown targets that `ff status` lists by name; `--json` has all.
const MAX_LISTED: usize = 10;

fn nonzero(id: u32) -> Option<u32> {
    (id != 0).then_some(id)
}

fn chain_json(down: &DownChain) -> Value {
    json!({
        "chain": down.chain_id, "survivor": nonzero(down.survivor),
        "complete": down.is_complete, "empty": down.is_empty,
    })
}

/// The report for `ff status --json`.
pub(crate) fn to_json(report: &RecoveryReport) -> Value {
    let refused =
        report.refused_disks.iter().map(|disk| json!({ "node": disk.node_id, "problem": disk.problem }));
    let unknown = report.unknown_targets.iter().map(
        |found| json!({ "target": found.target_id, "node": found.node_id, "chain": nonzero(found.chain_id) }),
    );
    json!({
        "refused_disks": refused.collect::<Vec<_>>(),
        "unknown_targets": unknown.collect::<Vec<_>>(),
        "down_chains": report.down_chains.iter().map(chain_json).collect::<Vec<_>>(),
    })
}

/// The report for `ff status`: the details that its list of problems omits.
pub(crate) fn describe(report: &RecoveryReport) -> Vec<String> {
    let mut lines = Vec::new();
    let unknown = &report.unknown_targets;
    if !unknown.is_empty() {
        let names = unknown
            .iter()
            .take(MAX_LISTED)
            .map(|found| format!("t{} on n{}", found.target_id, found.node_id));
        let more = if unknown.len() > MAX_LISTED { ", ..." } else { "" };
        lines.push(format!(
            "unknown targets: {} ({}{more}); `ff fs target adopt` adds one to its chain if that is down",
            unknown.len(),
            names.collect::<Vec<_>>().join(", ")
        ));
    }
    let promotable = report.down_chains.iter().filter(|down| down.survivor != 0).count();
    if promotable > 0 {
        lines.push(format!(
            "{promotable} chains wait for the replica that served last (`ff fs target ls` says why); if it is lost for \
             good, `ff fs chain promote` restarts them from the best survivor"
        ));
    }
    lines
}

/// The promotions that the arguments ask for. Without arguments: every chain that is down and has a survivor.
fn plan(
    report: &RecoveryReport,
    table: &RoutingTable,
    chains: &[u32],
    target: Option<u32>,
) -> Result<Vec<DownChain>> {
    let down = |chain: u32| {
        let found = report.down_chains.iter().find(|down| down.chain_id == chain).copied();
        found.with_context(|| {
            format!("cannot promote a replica of c{chain}: no such chain is down; see `ff fs chain ls`")
        })
    };
    if let Some(target) = target {
        let info = table.targets.iter().find(|info| info.target_id == target);
        let best = down(
            info.with_context(|| format!("there is no target t{target}: `ff fs target ls` lists them"))?
                .chain_id,
        )?;
        let is_complete = best.is_complete && best.survivor == target;
        return Ok(vec![DownChain { survivor: target, is_complete, ..best }]);
    }
    let mut selected = match chains {
        [] => report.down_chains.clone(),
        named => named.iter().copied().map(down).collect::<Result<_>>()?,
    };
    selected.sort_by_key(|down| down.chain_id);
    selected.dedup();
    if let Some(lost) = selected.iter().find(|down| down.survivor == 0)
        && (!chains.is_empty() || selected.iter().all(|down| down.survivor == 0))
    {
        bail!(
            "cannot promote a replica of c{0}: none is available; start the servers that `ff fs chain show c{0}` lists, \
             on empty disks if theirs are lost. If a target's volume is unusable, move its directory away and restart \
             its server",
            lost.chain_id
        );
    }
    selected.retain(|down| down.survivor != 0);
    Ok(selected)
}

/// Runs `ff fs chain promote`.
pub(super) async fn promote(chains: &[u32], target: Option<u32>, yes: bool, global: &Global) -> Result<()> {
    let context = global.open()?;
    let table = routing(&mut context.manager().await?).await?;
    let plan = plan(&recovery(&context.manager_link().await?).await?, &table, chains, target)?;
    let say = |line: &str| {
        if !global.json {
            println!("{line}");
        }
    };
    if plan.is_empty() {
        say("no chain is down");
    }
    for down in &plan {
        let consequence = match (down.is_complete, down.is_empty) {
            (true, _) => "has every acknowledged write",
            (_, true) => "is empty, like all other replicas: all data on the chain is lost",
            _ => "may lack recent writes",
        };
        say(&format!("c{}: t{} {consequence}", down.chain_id, down.survivor));
    }
    let lossy: Vec<ChainId> =
        plan.iter().filter(|down| !down.is_complete).map(|down| ChainId(down.chain_id)).collect();
    let (mut count, mut files) = (0u64, Vec::new());
    if !lossy.is_empty() {
        say("files that may be affected:");
        let each = |path: String| {
            count += 1;
            if global.json { files.push(path) } else { println!("  {path}") }
        };
        with_fs(global, "chain promote", async |fs| {
            Ok(fs.client().files_on_chains(fs.credentials(), &lossy, each).await?)
        })
        .await
        .context("cannot list the files that may be affected")?;
        say(&format!("{count} files may have lost data or gone back to older contents"));
    }
    let is_confirmed =
        lossy.is_empty() || yes || (!global.json && super::confirm("promote these replicas?").await?);
    if is_confirmed {
        let mut operator = context.operator().await?;
        for down in &plan {
            let order = Some(Order::PromoteTarget(PromoteTarget { target_id: down.survivor }));
            let reply =
                operator.administer(AdministerRequest { order }).await.map_err(|status| sentence(&status))?;
            say(&reply.into_inner().message);
        }
    }
    if global.json {
        let chains: Vec<Value> = plan.iter().map(chain_json).collect();
        print(&json!({ "chains": chains, "files": files, "promoted": is_confirmed }))?;
    }
    if !is_confirmed {
        bail!("nothing was promoted: confirm at a terminal, or pass --yes");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_proto::mgmtd::TargetInfo;

    #[test]
    fn only_chains_that_are_down_and_have_a_survivor_are_promoted() {
        let down = |chain_id, survivor| DownChain { chain_id, survivor, is_complete: true, is_empty: false };
        let report =
            RecoveryReport { down_chains: vec![down(1, 2), down(3, 0)], ..RecoveryReport::default() };
        let targets = vec![TargetInfo { target_id: 1, chain_id: 1, ..TargetInfo::default() }];
        let table = RoutingTable { targets, ..RoutingTable::default() };
        let plan =
            |chains: &[u32], target| plan(&report, &table, chains, target).map_err(|error| error.to_string());
        assert_eq!(plan(&[], None), Ok(vec![down(1, 2)]));
        assert_eq!(plan(&[1, 1], None), Ok(vec![down(1, 2)]));
        assert!(plan(&[1, 3], None).unwrap_err().contains("none is available"));
        assert!(plan(&[2], None).unwrap_err().contains("no such chain is down"));
        assert_eq!(plan(&[], Some(1)), Ok(vec![DownChain { is_complete: false, ..down(1, 1) }]));
        assert!(plan(&[], Some(9)).unwrap_err().contains("no target t9"));
    }
}
