use super::*;
use prost::Message;

const BOTH: Parts = Parts { scheduler: true, file_system: true };

fn candidate(n: u8) -> Candidate {
    Candidate {
        name: format!("gpu{n}"),
        address: format!("10.0.0.{n}"),
        claim: vec![n; 16],
        disks: vec![disk("/a", 0)],
        ..Candidate::default()
    }
}

fn compute_only(n: u8) -> Candidate {
    Candidate { disks: Vec::new(), compute_only: true, ..candidate(n) }
}

fn disk(path: &str, node_id: u32) -> Disk {
    Disk { node_id, path: path.into(), is_inherited: false }
}

fn created(parts: Parts) -> Registry {
    let (mut registry, settings) =
        (Registry::default(), Settings { port_base: 7400, parts: Some(parts), ..Settings::default() });
    let disks = if parts.file_system { candidate(1).disks } else { Vec::new() };
    registry.create(&settings, &Candidate { disks, ..candidate(1) }).unwrap();
    registry.mark_joined(1).unwrap();
    registry
}

/// Issues `token`, which expires at time 100.
fn invite(registry: &mut Registry, token: &str, max_machines: u32, compute_only: bool) -> Invitation {
    let settings = Settings { managers: vec!["m:7400".into()], parts: Some(BOTH), ..Settings::default() };
    let secret_hash = hash(token.as_bytes());
    let request =
        InviteRequest { secret_hash, lifetime_s: 100, max_machines, compute_only, settings: Some(settings) };
    registry.invite(&request, 0).unwrap()
}

/// Like the service, keeps nothing of a refused request.
fn join_with(
    registry: &mut Registry,
    token: &str,
    candidate: &Candidate,
    observed: &Observed,
) -> Result<Machine, String> {
    let mut changed = registry.clone();
    let admission = changed.join(token.as_bytes(), candidate, observed).map_err(|error| error.message)?;
    *registry = changed;
    Ok(admission.machine.unwrap())
}

fn join(registry: &mut Registry, token: &str, candidate: &Candidate) -> Result<Machine, String> {
    join_with(registry, token, candidate, &Observed::default())
}

/// A cluster of running machines, and a token `t` for more.
fn cluster(machines: u8) -> Registry {
    let mut registry = created(BOTH);
    invite(&mut registry, "t", 99, false);
    for n in 2..=machines {
        let id = join(&mut registry, "t", &candidate(n)).unwrap().id;
        registry.mark_joined(id).unwrap();
    }
    members(&mut registry, &[1, 2, 3, 4, 5]);
    registry
}

fn members(registry: &mut Registry, running: &[u32]) -> Vec<u32> {
    registry.assign_members(&running.iter().copied().collect());
    registry.machines().iter().filter(|machine| machine.is_member).map(|machine| machine.id).collect()
}

fn disk_ids(machine: &Machine) -> Vec<u32> {
    machine.disks.iter().map(|disk| disk.node_id).collect()
}

#[track_caller]
fn assert_refused(result: Result<Machine, String>, cause: &str) {
    assert!(result.as_ref().is_err_and(|message| message.contains(cause)), "{result:?}");
}

#[test]
fn a_token_admits_its_number_of_machines_until_it_ends() {
    let mut registry = created(BOTH);
    invite(&mut registry, "two", 2, false);
    let second = join(&mut registry, "two", &candidate(2)).unwrap();
    let third = join(&mut registry, "two", &candidate(3)).unwrap();
    assert_eq!((second.id, disk_ids(&second), third.id, disk_ids(&third)), (2, vec![4], 3, vec![5]));
    assert_eq!(join(&mut registry, "two", &candidate(2)), Ok(second), "a repeat is not a further use");
    assert_refused(join(&mut registry, "two", &candidate(4)), "used up");
    assert_refused(join(&mut registry, "other", &candidate(4)), "unknown");

    let id = invite(&mut registry, "one", 1, false).id;
    let late = Observed { unix_s: 100, ..Observed::default() };
    assert_refused(join_with(&mut registry, "one", &candidate(4), &late), "expired");
    assert_refused(
        join(&mut registry, "one", &Candidate { name: "a b".into(), ..candidate(4) }),
        "invalid machine name",
    );
    assert_eq!(registry.open_invitations(0).count(), 1);
    registry.revoke(&id).unwrap();
    assert_refused(join(&mut registry, "one", &candidate(4)), "revoked");
}

#[test]
fn a_used_token_yields_no_credential_to_those_who_saw_it() {
    let mut registry = created(BOTH);
    invite(&mut registry, "t", 1, false);
    join(&mut registry, "t", &candidate(2)).unwrap();
    assert_refused(join(&mut registry, "t", &Candidate { claim: vec![9; 16], ..candidate(2) }), "used up");
    registry.mark_joined(2).unwrap();
    assert_refused(join(&mut registry, "t", &candidate(2)), "joined already");
}

#[test]
fn a_compute_only_token_never_leads_to_the_secret_or_a_vote() {
    let mut registry = cluster(2);
    invite(&mut registry, "c", 9, true);
    let machine = join(&mut registry, "c", &Candidate { compute_only: false, ..compute_only(3) }).unwrap();
    assert!(machine.compute_only && machine.member_ids.is_none());
    registry.mark_joined(3).unwrap();
    assert_eq!(members(&mut registry, &[1, 2, 3]), [1, 2]);
    assert_refused(join(&mut registry, "c", &candidate(4)), "has no disks");
    let takeover = Candidate { name: "gpu2".into(), replaces: true, ..compute_only(4) };
    assert_refused(join(&mut registry, "c", &takeover), "cannot replace gpu2");
    join(&mut registry, "t", &candidate(5)).unwrap();
    assert_refused(join(&mut registry, "c", &candidate(5)), "began to join with the cluster secret");
}

#[test]
fn up_to_three_running_machines_vote_and_a_standby_succeeds_one_that_leaves() {
    let mut registry = cluster(2);
    assert_eq!(members(&mut registry, &[1, 2]), [1, 2]);
    join(&mut registry, "t", &candidate(3)).unwrap();
    assert_eq!(members(&mut registry, &[1, 2, 3]), [1, 2], "the third machine has not started");
    registry.mark_joined(3).unwrap();
    assert_eq!(members(&mut registry, &[1, 2]), [1, 2], "the third machine is down");
    assert_eq!(members(&mut registry, &[1, 2, 3]), [1, 2, 3]);

    let mut registry = cluster(5);
    assert_eq!(members(&mut registry, &[4, 5]), [1, 2, 3], "silence moves no membership");
    for (leaving, remaining) in [(1, &[2, 3, 5][..]), (2, &[3, 5]), (3, &[5]), (5, &[5])] {
        registry.depart(leaving).unwrap();
        assert_eq!(members(&mut registry, &[1, 2, 3, 5]), remaining);
    }
    assert_eq!(members(&mut registry, &[4]), [4]);
    assert!(registry.depart(4).unwrap_err().message.contains("last machine"));
}

#[test]
fn a_replacement_inherits_disks_but_no_other_id() {
    let mut registry = cluster(3);
    let more = EnableRequest { id: 1, disks: vec![disk("/b", 0), disk("/c", 0)], ..EnableRequest::default() };
    assert_eq!(disk_ids(&registry.enable(&more, &Observed::default()).unwrap().machine.unwrap()), [3, 6, 7]);
    let reinstalled =
        Candidate { claim: vec![9; 16], disks: vec![disk("/c", 0), disk("/a", 6)], ..candidate(1) };
    assert_refused(join(&mut registry, "t", &reinstalled), "add --replace");
    assert_refused(
        join(&mut registry, "t", &Candidate { name: "new".into(), ..reinstalled.clone() }),
        "`--replace gpu1`",
    );
    let replacing = Candidate { replaces: true, ..reinstalled };
    let observed = Observed { up: [1].into(), ..Observed::default() };
    assert_refused(join_with(&mut registry, "t", &replacing, &observed), "still up");
    assert_refused(
        join(&mut registry, "t", &Candidate { disks: vec![disk("/a", 4)], ..replacing.clone() }),
        "n4 of gpu2",
    );

    let machine = join(&mut registry, "t", &replacing).unwrap();
    assert_eq!(join(&mut registry, "t", &replacing).as_ref(), Ok(&machine));
    assert_eq!((machine.id, disk_ids(&machine)), (4, vec![7, 6]));
    assert_eq!(
        (machine.member_ids, machine.founds),
        (Some(MemberIds { manager: 4, scheduler: 4, meta: 4 }), Some(Parts::default()))
    );
    assert_eq!(registry.predecessor(4).unwrap().map(disk_ids), Some(vec![3]));
    assert!(registry.mark_joined(1).is_err());
    registry.mark_joined(4).unwrap();
    assert_eq!(members(&mut registry, &[2, 3, 4]), [2, 3, 4]);
}

#[test]
fn a_reinstalled_machine_keeps_its_compute_node() {
    let mut registry = cluster(1);
    let identity = MachineIdentity::named("board").to_string();
    let before = Candidate { identity, ..candidate(2) };
    join(&mut registry, "t", &before).unwrap();
    let after = Candidate { claim: vec![9; 16], replaces: true, ..before };
    assert_refused(
        join(&mut registry, "t", &Candidate { name: "new".into(), ..after.clone() }),
        "registered as gpu2",
    );
    let machine = join(&mut registry, "t", &after).unwrap();
    assert_eq!((machine.id, machine.member_ids.unwrap().manager), (2, 3));
    let old = registry.predecessor(2).unwrap().unwrap();
    assert_eq!((old.id, old.member_ids.unwrap().manager), (3, 2));
}

#[test]
fn a_part_is_founded_once_and_only_by_a_member() {
    let mut registry = created(Parts { scheduler: true, file_system: false });
    invite(&mut registry, "t", 9, false);
    for n in 2..=4 {
        join(&mut registry, "t", &Candidate { disks: Vec::new(), ..candidate(n) }).unwrap();
        registry.mark_joined(n.into()).unwrap();
    }
    members(&mut registry, &[1, 2, 3, 4]);
    let enable = |registry: &mut Registry, id| {
        let request = EnableRequest { id, parts: Some(BOTH), ..EnableRequest::default() };
        let machine = registry.enable(&request, &Observed::default()).ok()?.machine?;
        Some((machine.member_ids?.meta, machine.founds.unwrap_or_default().file_system))
    };
    assert_eq!(enable(&mut registry.clone(), 4), None);
    let ids = [2, 2, 1, 3].map(|id| enable(&mut registry, id).unwrap());
    assert_eq!(ids, [(1, true), (1, true), (5, false), (3, false)]);
    registry.mark_active(2).unwrap();
    assert_eq!(enable(&mut registry, 2), Some((1, false)));
}

#[test]
fn a_cluster_from_ff_init_gets_workers_with_unused_ids() {
    let mut registry = Registry::default();
    invite(&mut registry, "t", 1, false);
    let observed = Observed { nodes: [5001, 5003].into(), agents: [5001].into(), ..Observed::default() };
    let machine = join_with(&mut registry, "t", &candidate(2), &observed).unwrap();
    assert_eq!((machine.id, disk_ids(&machine), machine.member_ids), (5002, vec![5004], None));
    assert_eq!(registry.addresses(Role::Manager, 0), ["m:7400"]);
    assert!(registry.create(&Settings::default(), &candidate(1)).is_err());
}

#[test]
fn golden_bytes() {
    let mut registry = created(BOTH);
    invite(&mut registry, "t", 2, true);
    let golden = "0a0910e8392a040801100112540a04677075311a0831302e302e302e31200232040801100138014206080110\
                  01180148015206080312022f615a04080110016220cc8cd41cef907c4d216069122c4b89936211361f9050a7\
                  17a1e37ad1862e952f1a320a0865336239386134641220e3b98a4da31a127d4bde6e43033f66ba274cab0eb7\
                  eb1c70ec41402bf6273dd8186420023001200328013001";
    assert_eq!(to_hex(&registry.0.encode_to_vec()), golden);
}

#[test]
fn members_that_a_recovery_has_dropped_are_no_longer_wanted() {
    let mut registry = cluster(5);
    registry.record_voters(&BTreeSet::new());
    assert_eq!(members(&mut registry, &[1, 4]), [1, 2, 3], "being down ends no membership");
    registry.record_voters(&registry.machines_of(Role::Manager, &[1]));
    assert_eq!(members(&mut registry, &[1, 4]), [1, 4]);
    assert_eq!(members(&mut registry, &[1, 4, 5]), [1, 4, 5]);
    registry.record_voters(&[2].into());
    assert_eq!(members(&mut registry, &[2]), [2], "the backup was restored on a standby");
}
