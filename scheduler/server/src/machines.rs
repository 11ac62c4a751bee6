//! Machine identity: each node ID belongs to one machine, so that a copy of its configuration or of its disk image
//! cannot take its place, even while the original is off.

use crate::actor::{Command, Handle, View};
use crate::convert;
use firefly_types::machine::MachineIdentity;
use firefly_types::{ErrorKind, NodeId};
use scheduler_core::NodeInfo;
use tonic::Status;

/// The identity to record for the node, or the reason to refuse the agent.
fn judge(id: NodeId, known: &NodeInfo, offered: &NodeInfo) -> Result<MachineIdentity, String> {
    MachineIdentity::parse(&known.machine).admit(&MachineIdentity::parse(&offered.machine)).ok_or_else(|| {
        format!(
            "{} at {} is refused as node {id}: it is a copy of the configuration or disk image of another machine, {} \
             at {}. Stop the copy, or give it its own `node_id`. If it replaces that machine, run `ff machine accept` \
             on it",
            offered.host, offered.address, known.host, known.address
        )
    })
}

/// Refuses an agent on another machine than the node's. Otherwise returns the description to record.
pub(crate) async fn admit(actor: &Handle, id: NodeId, offered: NodeInfo) -> Result<NodeInfo, Status> {
    let known = actor.query(move |view: View<'_>| view.core.node(id).map(|node| node.record.info.clone()));
    let known = known.await?.unwrap_or_default();
    match judge(id, &known, &offered) {
        Ok(machine) => {
            if !machine.is_same_machine(&MachineIdentity::parse(&known.machine)) {
                actor.send(Command::RefusedCopy(id, None)).await?;
            }
            Ok(NodeInfo { machine: machine.to_string(), ..offered })
        }
        Err(problem) => {
            actor.send(Command::RefusedCopy(id, Some(problem.clone()))).await?;
            Err(convert::status(ErrorKind::AlreadyExists, problem))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_keeps_its_machine_until_a_takeover() {
        let info = |machine: &MachineIdentity, address: &str| NodeInfo {
            host: machine.host.clone(),
            address: address.into(),
            machine: machine.to_string(),
            ..NodeInfo::default()
        };
        let [original, copy] = ["gpu1", "gpu2"].map(MachineIdentity::named);
        let (id, known) = (NodeId(1), info(&original, "10.0.0.1"));
        assert_eq!(judge(id, &NodeInfo::default(), &known).as_ref(), Ok(&original));
        assert_eq!(judge(id, &known, &info(&original, "10.0.0.9")).as_ref(), Ok(&original));
        assert_eq!(judge(id, &known, &NodeInfo::default()).as_ref(), Ok(&original), "an unknown machine");
        let problem = judge(id, &known, &info(&copy, "10.0.0.1")).unwrap_err();
        assert!(problem.starts_with("gpu2 at 10.0.0.1 is refused as node n1"), "{problem}");
        assert_eq!(judge(id, &known, &info(&copy.take_over(1), "10.0.0.2")).unwrap().host, "gpu2");
    }
}
