//! The registry's state and its decisions. A failed decision may leave changes behind, so the caller discards the value.

#[cfg(test)]
mod tests;

use crate::layout::{FIRST_META_NODE, Role, next_disk_node};
use crate::token::hash;
use firefly_proto::cluster::{
    Admission, Candidate, Disk, EnableRequest, Invitation, InviteRequest, Machine, MachineState, MemberIds,
    Parts, RegistryRecord, Settings,
};
use firefly_types::machine::MachineIdentity;
use firefly_types::secret::to_hex;
use firefly_types::{ErrorKind, WireError};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

/// The size of the control plane, if there are enough machines. Two members are less available than one, but only a second
/// member keeps every acknowledged change when a system disk is lost.
const MEMBERS: usize = 3;
/// Servers whose addresses a new machine gets. It learns the others from them.
const MAX_ADDRESSES: usize = 7;
const MAX_NAME_BYTES: usize = 63;
const MAX_FIELD_BYTES: usize = 1024;
const MAX_DISKS: usize = 256;
const MIN_CLAIM_BYTES: usize = 16;
const MAX_INVITATIONS: usize = 256;
const MAX_LIFETIME_S: u64 = 30 * 24 * 3600;
/// An expired invitation is kept this long, so that its token gets a precise refusal.
const RETENTION_S: u64 = 7 * 24 * 3600;
/// In a cluster from `ff init`, IDs start above this, because `ff init --add` continues the low ones.
const LAST_UNREGISTERED_ID: u32 = 5000;

/// What the cluster looks like when a decision is made.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// The manager's clock.
    pub unix_s: u64,
    /// The node IDs that the manager knows, including those of machines outside the registry.
    pub nodes: BTreeSet<u32>,
    /// The node IDs that the scheduler knows.
    pub agents: BTreeSet<u32>,
    /// The IDs of the machines that are up.
    pub up: BTreeSet<u32>,
}

/// The registry of one cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Registry(pub(crate) RegistryRecord);

pub(crate) fn refuse<T>(kind: ErrorKind, message: impl Into<String>) -> Result<T, WireError> {
    Err(WireError::new(kind, message.into()))
}

/// Fails unless `name` can name a machine.
pub fn check_name(name: &str) -> Result<(), WireError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if (1..=MAX_NAME_BYTES).contains(&name.len()) && name.chars().all(is_allowed) && !name.starts_with('-') {
        return Ok(());
    }
    let rule = format!("use 1 to {MAX_NAME_BYTES} letters, digits and -_. with --name");
    refuse(ErrorKind::InvalidArgument, format!("invalid machine name {name:?}: {rule}"))
}

fn check_candidate(candidate: &Candidate) -> Result<(), WireError> {
    check_name(&candidate.name)?;
    let is_address = candidate.address.parse::<IpAddr>().is_ok_and(|ip| !ip.is_unspecified());
    if !is_address || candidate.claim.len() < MIN_CLAIM_BYTES || candidate.identity.len() > MAX_FIELD_BYTES {
        return refuse(ErrorKind::InvalidArgument, "the request has an invalid address, claim or identity");
    }
    Ok(())
}

/// The address `host:port` of a machine's port.
pub(crate) fn endpoint(machine: &Machine, port: u16) -> String {
    machine.address.parse().map(|ip| SocketAddr::new(ip, port).to_string()).unwrap_or_default()
}

/// Whether the machine is leaving or was replaced.
pub(crate) fn is_departing(machine: &Machine) -> bool {
    matches!(machine.state(), MachineState::Leaving | MachineState::Replaced)
}

/// Whether two identities are known, and name one machine.
fn is_same_machine(one: &str, other: &str) -> bool {
    let (one, other) = (MachineIdentity::parse(one), MachineIdentity::parse(other));
    one.is_known() && other.is_known() && one.is_same_machine(&other)
}

impl Registry {
    pub(crate) fn settings(&self) -> Settings {
        self.0.settings.clone().unwrap_or_default()
    }

    pub(crate) fn port_base(&self) -> u16 {
        self.0.settings.as_ref().map_or(0, |settings| settings.port_base as u16)
    }

    /// Whether `ff cluster create` made the cluster. Otherwise its control plane is not the registry's to change.
    pub(crate) fn manages_members(&self) -> bool {
        self.0.settings.as_ref().is_some_and(|settings| settings.managers.is_empty())
    }

    pub(crate) fn machines(&self) -> &[Machine] {
        &self.0.machines
    }

    fn position(&self, id: u32) -> Result<usize, WireError> {
        let found = self.0.machines.iter().position(|machine| machine.id == id);
        found.ok_or_else(|| WireError::new(ErrorKind::NotFound, "the machine was removed from the cluster"))
    }

    pub(crate) fn machine(&self, id: u32) -> Result<&Machine, WireError> {
        Ok(&self.0.machines[self.position(id)?])
    }

    /// The position of a machine that is not departing.
    fn resident(&self, id: u32) -> Result<usize, WireError> {
        let at = self.position(id)?;
        match self.0.machines[at].state() {
            MachineState::Leaving => refuse(
                ErrorKind::Conflict,
                "the machine is leaving the cluster: finish that with `ff cluster leave`, and then join again",
            ),
            MachineState::Replaced => refuse(ErrorKind::NotFound, "another machine has replaced this one"),
            _ => Ok(at),
        }
    }

    /// The oldest remaining machine that `id` has replaced.
    pub(crate) fn predecessor(&self, id: u32) -> Result<Option<&Machine>, WireError> {
        let name = &self.machine(id)?.name;
        Ok(self
            .0
            .machines
            .iter()
            .find(|old| old.name == *name && old.id != id && old.state() == MachineState::Replaced))
    }

    /// The addresses at which a role may serve: those of its members first, then of `own`, then of the standbys.
    pub(crate) fn addresses(&self, role: Role, own: u32) -> Vec<String> {
        let settings = self.settings();
        if !self.manages_members() {
            return if role == Role::Manager { settings.managers } else { settings.schedulers };
        }
        let runs_role = |machine: &&Machine| role.member_id(machine.member_ids).is_some();
        let mut servers: Vec<&Machine> = self.0.machines.iter().filter(runs_role).collect();
        servers.retain(|machine| machine.state() != MachineState::Replaced);
        servers.sort_by_key(|machine| (!machine.is_member, machine.id != own));
        let port = role.port(self.port_base());
        servers.into_iter().take(MAX_ADDRESSES).map(|machine| endpoint(machine, port)).collect()
    }

    fn admission(&self, at: usize) -> Admission {
        let machine = Machine { claim_hash: Vec::new(), ..self.0.machines[at].clone() };
        Admission {
            settings: self.0.settings.clone(),
            managers: self.addresses(Role::Manager, machine.id),
            schedulers: self.addresses(Role::Scheduler, machine.id),
            machine: Some(machine),
            ..Admission::default()
        }
    }

    /// Registers the first machine. The result depends only on the arguments, so `ff cluster create` computes it before
    /// the manager runs.
    pub fn create(&mut self, settings: &Settings, candidate: &Candidate) -> Result<Admission, WireError> {
        check_candidate(candidate)?;
        if let Some(at) = self.claimed_by(candidate) {
            return Ok(self.admission(at));
        }
        if self.0.settings.is_some() {
            return refuse(ErrorKind::AlreadyExists, "the cluster exists already: use `ff cluster join`");
        }
        let parts = settings.parts.unwrap_or_default();
        self.0.settings = Some(Settings { parts: None, ..settings.clone() });
        self.0.last_disk_id = FIRST_META_NODE;
        let at = self.register(candidate, &Observed::default());
        self.0.machines[at].is_member = true;
        self.add_parts(at, parts)?;
        self.add_disks(at, &candidate.disks, Vec::new(), &Observed::default())?;
        Ok(self.admission(at))
    }

    /// Records an invitation. In a cluster that has no registry yet, it also records the settings.
    pub(crate) fn invite(&mut self, request: &InviteRequest, unix_s: u64) -> Result<Invitation, WireError> {
        let offered = request.settings.clone().unwrap_or_default();
        if !(1..=MAX_LIFETIME_S).contains(&request.lifetime_s) || request.max_machines == 0 {
            let message = "an invitation lasts from 1 second to 30 days, and admits at least one machine";
            return refuse(ErrorKind::InvalidArgument, message);
        }
        if request.secret_hash.len() != hash(&[]).len() || offered.managers.is_empty() {
            return refuse(ErrorKind::InvalidArgument, "the request has an invalid hash or no settings");
        }
        let manages_members = self.manages_members();
        match &mut self.0.settings {
            Some(settings) if manages_members => settings.description = offered.description,
            Some(settings) => *settings = Settings { mount_point: settings.mount_point.clone(), ..offered },
            None => {
                (self.0.last_disk_id, self.0.last_machine_id) = (LAST_UNREGISTERED_ID, LAST_UNREGISTERED_ID);
                self.0.settings = Some(offered);
            }
        }
        let invitations = &mut self.0.invitations;
        if let Some(repeated) = invitations.iter().find(|known| known.secret_hash == request.secret_hash) {
            return Ok(repeated.clone());
        }
        invitations.retain(|old| unix_s < old.expires_unix_s.saturating_add(RETENTION_S));
        if invitations.len() >= MAX_INVITATIONS {
            let Some(spent) = invitations.iter().position(|old| !is_open(old, unix_s)) else {
                let message =
                    format!("{MAX_INVITATIONS} invitations are open: revoke some, or use --machines");
                return refuse(ErrorKind::TooLarge, message);
            };
            invitations.remove(spent);
        }
        invitations.push(Invitation {
            id: to_hex(&request.secret_hash[..4]),
            secret_hash: request.secret_hash.clone(),
            expires_unix_s: unix_s.saturating_add(request.lifetime_s),
            max_machines: request.max_machines,
            compute_only: request.compute_only,
            ..Invitation::default()
        });
        Ok(invitations[invitations.len() - 1].clone())
    }

    pub(crate) fn revoke(&mut self, id: &str) -> Result<Invitation, WireError> {
        let Some(invitation) = self.0.invitations.iter_mut().find(|invitation| invitation.id == id) else {
            return refuse(
                ErrorKind::NotFound,
                "there is no such invitation: `ff cluster ls` shows their IDs",
            );
        };
        invitation.is_revoked = true;
        Ok(invitation.clone())
    }

    pub(crate) fn open_invitations(&self, unix_s: u64) -> impl Iterator<Item = &Invitation> {
        self.0.invitations.iter().filter(move |invitation| is_open(invitation, unix_s))
    }

    /// The position of the token's invitation, unless it has ended. It may be used up.
    pub(crate) fn authenticate(&self, token_secret: &[u8], unix_s: u64) -> Result<usize, WireError> {
        // The time of comparing hashes reveals nothing about a secret.
        let secret_hash = hash(token_secret);
        let found = self.0.invitations.iter().position(|known| known.secret_hash == secret_hash);
        match found.map(|at| (at, &self.0.invitations[at])) {
            None => invalid_token("is unknown to this cluster"),
            Some((_, invitation)) if invitation.is_revoked => invalid_token("was revoked"),
            Some((_, invitation)) if unix_s >= invitation.expires_unix_s => invalid_token("has expired"),
            Some((at, _)) => Ok(at),
        }
    }

    fn claimed_by(&self, candidate: &Candidate) -> Option<usize> {
        let claim_hash = hash(&candidate.claim);
        self.0.machines.iter().position(|machine| machine.claim_hash == claim_hash)
    }

    /// Admits a machine with a token.
    pub(crate) fn join(
        &mut self,
        token_secret: &[u8],
        candidate: &Candidate,
        observed: &Observed,
    ) -> Result<Admission, WireError> {
        let token = self.authenticate(token_secret, observed.unix_s)?;
        let invitation = self.0.invitations[token].clone();
        check_candidate(candidate)?;
        let repeated = self.claimed_by(candidate);
        if repeated.is_none_or(|at| self.0.machines[at].invitation_id != invitation.id) {
            if invitation.machines >= invitation.max_machines {
                let machines = invitation.max_machines;
                let plural = if machines == 1 { "" } else { "s" };
                return invalid_token(&format!("is used up (it was for {machines} machine{plural})"));
            }
            self.0.invitations[token].machines += 1;
        }
        let compute_only = candidate.compute_only || invitation.compute_only;
        let (at, previous_disks) = match repeated {
            Some(at) => (self.repeat(at, candidate, compute_only)?, Vec::new()),
            None => self.admit(&Candidate { compute_only, ..candidate.clone() }, observed)?,
        };
        self.0.machines[at].invitation_id = invitation.id;
        self.add_disks(at, &candidate.disks, previous_disks.clone(), observed)?;
        let own = &self.0.machines[at].disks;
        let previous_disks = if repeated.is_some() { own.clone() } else { previous_disks };
        Ok(Admission { previous_disks, ..self.admission(at) })
    }

    fn repeat(&mut self, at: usize, candidate: &Candidate, compute_only: bool) -> Result<usize, WireError> {
        let machine = &mut self.0.machines[at];
        let name = &machine.name;
        if machine.state() != MachineState::Joining {
            let next = "clear the machine with `ff cluster leave --force`, and join with --replace";
            return refuse(ErrorKind::AlreadyExists, format!("{name} has joined already: {next}"));
        }
        if compute_only != machine.compute_only {
            let kind =
                if machine.compute_only { "as a compute-only machine" } else { "with the cluster secret" };
            let next =
                format!("repeat that command, or first run `ff cluster remove {name}` on another machine");
            return refuse(ErrorKind::Conflict, format!("{name} began to join {kind}: {next}"));
        }
        machine.address.clone_from(&candidate.address);
        Ok(at)
    }

    /// Registers a new machine. Also returns the disks of the machine that it replaces.
    fn admit(&mut self, candidate: &Candidate, observed: &Observed) -> Result<(usize, Vec<Disk>), WireError> {
        let name = &candidate.name;
        let current = || self.0.machines.iter().filter(|machine| machine.state() != MachineState::Replaced);
        if let Some(other) = current()
            .find(|other| other.name != *name && is_same_machine(&other.identity, &candidate.identity))
        {
            let other = &other.name;
            let next = format!("if it was reinstalled, add `--replace {other}`");
            return refuse(
                ErrorKind::AlreadyExists,
                format!("this machine is registered as {other}: {next}"),
            );
        }
        let is_rival =
            |other: &&Machine| other.address == candidate.address && observed.up.contains(&other.id);
        if let Some(other) = current().filter(|other| other.name != *name).find(is_rival) {
            let (address, other) = (&candidate.address, &other.name);
            return refuse(ErrorKind::Conflict, format!("{other} has the address {address}: pass --address"));
        }
        let namesake = current().find(|other| other.name == *name).cloned();
        let reinstalled = namesake.as_ref().filter(|old| is_same_machine(&old.identity, &candidate.identity));
        let reinstalled = reinstalled.map(|old| self.position(old.id)).transpose()?;
        let previous_disks = match (namesake, candidate.replaces) {
            (None, false) => Vec::new(),
            (None, true) => {
                let next = "pass the name that `ff cluster ls` shows, or omit --replace";
                return refuse(
                    ErrorKind::NotFound,
                    format!("the cluster has no machine {name} to replace: {next}"),
                );
            }
            (Some(_), false) => {
                let next = "add --replace if it was reinstalled, or give this one another host name with `hostnamectl set-hostname`";
                return refuse(
                    ErrorKind::AlreadyExists,
                    format!("the cluster has a machine {name} already: {next}"),
                );
            }
            (Some(old), true) if candidate.compute_only && !old.compute_only => {
                let cause =
                    format!("a compute-only machine cannot replace {name}, which has the cluster secret");
                return refuse(
                    ErrorKind::PermissionDenied,
                    format!("{cause}: first run `ff cluster remove {name}`"),
                );
            }
            (Some(old), true) if observed.up.contains(&old.id) => {
                let next = "switch it off, or run `ff cluster leave` on it";
                return refuse(
                    ErrorKind::Busy,
                    format!("cannot replace {name}, because it is still up: {next}"),
                );
            }
            (Some(old), true) => {
                let at = self.position(old.id)?;
                self.0.machines[at].set_state(MachineState::Replaced);
                old.disks
            }
        };
        let parts = self.settings().parts.unwrap_or_default();
        if candidate.compute_only && !parts.scheduler {
            let next = "run `ff cluster enable scheduler` there, or give a client an access key";
            return refuse(
                ErrorKind::InvalidArgument,
                format!("the cluster has no scheduler for a compute-only machine: {next}"),
            );
        }
        let at = self.register(candidate, observed);
        // On the same hardware no earlier rank can be running, and an agent with the same ID tells the scheduler so.
        if let Some(old) = reinstalled {
            let machines = &mut self.0.machines;
            (machines[old].id, machines[at].id) = (machines[at].id, machines[old].id);
        }
        self.add_parts(at, parts)?;
        Ok((at, previous_disks))
    }

    fn register(&mut self, candidate: &Candidate, observed: &Observed) -> usize {
        self.0.last_machine_id += 1;
        while observed.agents.contains(&self.0.last_machine_id) {
            self.0.last_machine_id += 1;
        }
        let member_ids = (self.manages_members() && !candidate.compute_only).then(|| {
            self.0.last_member_id += 1;
            MemberIds { manager: self.0.last_member_id, ..MemberIds::default() }
        });
        self.0.machines.push(Machine {
            name: candidate.name.clone(),
            identity: candidate.identity.clone(),
            address: candidate.address.clone(),
            state: MachineState::Joining.into(),
            compute_only: candidate.compute_only,
            id: self.0.last_machine_id,
            member_ids,
            claim_hash: hash(&candidate.claim),
            ..Machine::default()
        });
        self.0.machines.len() - 1
    }

    /// Gives a machine these parts. It founds the group of a part that the cluster lacks.
    fn add_parts(&mut self, at: usize, wanted: Parts) -> Result<(), WireError> {
        type Flag = fn(&mut Parts) -> &mut bool;
        type Id = fn(&mut MemberIds) -> &mut u64;
        let parts: [(Flag, Id); 2] = [
            (|parts| &mut parts.scheduler, |ids| &mut ids.scheduler),
            (|parts| &mut parts.file_system, |ids| &mut ids.meta),
        ];
        let RegistryRecord { settings, machines, last_member_id, .. } = &mut self.0;
        let (cluster, machine) =
            (settings.get_or_insert_default().parts.get_or_insert_default(), &mut machines[at]);
        for (flag, id) in parts {
            if !*flag(&mut { wanted }) || std::mem::replace(flag(machine.parts.get_or_insert_default()), true)
            {
                continue;
            }
            let founds = !std::mem::replace(flag(cluster), true);
            if founds && !machine.is_member {
                let next = "run this command first on a machine that `ff cluster ls` shows as a member";
                return refuse(
                    ErrorKind::InvalidArgument,
                    format!("the cluster does not have this part yet: {next}"),
                );
            }
            *flag(machine.founds.get_or_insert_default()) = founds;
            let Some(ids) = &mut machine.member_ids else { continue };
            // Only the founder of a group may have the ID 1.
            *id(ids) = match ids.manager {
                _ if founds => 1,
                1 => {
                    *last_member_id += 1;
                    *last_member_id
                }
                own => own,
            };
        }
        Ok(())
    }

    /// Gives a machine the disks that it lacks. They take the IDs of `previous` first, so that their chains stay as they are.
    fn add_disks(
        &mut self,
        at: usize,
        offered: &[Disk],
        mut previous: Vec<Disk>,
        observed: &Observed,
    ) -> Result<(), WireError> {
        let machine = &self.0.machines[at];
        let mut new: Vec<Disk> = Vec::new();
        for disk in offered {
            if !Path::new(&disk.path).is_absolute() || disk.path.len() > MAX_FIELD_BYTES {
                return refuse(ErrorKind::InvalidArgument, "the request has an invalid path of a disk");
            }
            if !machine.disks.iter().chain(&new).any(|known| known.path == disk.path) {
                new.push(disk.clone());
            }
        }
        if new.is_empty() {
            return Ok(());
        }
        if machine.compute_only || !machine.parts.unwrap_or_default().file_system {
            let kind = if machine.compute_only { "a compute-only machine" } else { "a cluster without fs3" };
            return refuse(ErrorKind::InvalidArgument, format!("{kind} has no disks: omit --disks"));
        }
        if machine.disks.len() + new.len() > MAX_DISKS {
            return refuse(ErrorKind::TooLarge, format!("a machine has at most {MAX_DISKS} disks"));
        }
        // A label is the best evidence of which disk this is, then the path. Any other ID saves a drain.
        let matches: [fn(&Disk, &Disk) -> bool; 3] = [
            |disk, old| disk.node_id == old.node_id,
            |disk, old| disk.node_id == 0 && disk.path == old.path,
            |disk, _| disk.node_id == 0,
        ];
        new.iter_mut().for_each(|disk| disk.is_inherited = false);
        for is_match in matches {
            for disk in new.iter_mut().filter(|disk| !disk.is_inherited) {
                if let Some(found) = previous.iter().position(|old| is_match(disk, old)) {
                    (disk.node_id, disk.is_inherited) = (previous.remove(found).node_id, true);
                }
            }
        }
        for disk in new.iter_mut().filter(|disk| !disk.is_inherited) {
            if disk.node_id != 0 {
                return refuse(ErrorKind::AlreadyExists, self.describe_stray(disk));
            }
            disk.node_id = next_disk_node(self.0.last_disk_id);
            while observed.nodes.contains(&disk.node_id) {
                disk.node_id = next_disk_node(disk.node_id);
            }
            self.0.last_disk_id = disk.node_id;
        }
        for machine in &mut self.0.machines {
            machine.disks.retain(|old| new.iter().all(|disk| disk.node_id != old.node_id));
        }
        self.0.machines[at].disks.extend(new);
        Ok(())
    }

    fn describe_stray(&self, Disk { node_id, path, .. }: &Disk) -> String {
        let owns = |machine: &&Machine| machine.disks.iter().any(|disk| disk.node_id == *node_id);
        match self.0.machines.iter().find(owns) {
            Some(Machine { name, .. }) => format!(
                "{path} holds the data of disk n{node_id} of {name}: to take that machine's place, add `--replace {name}`"
            ),
            None => format!(
                "{path} holds the data of disk n{node_id}, which no registered machine has: if `ff fs disk ls` does not \
                 list it, empty the directory"
            ),
        }
    }

    /// Adds parts or disks to a machine.
    pub(crate) fn enable(
        &mut self,
        request: &EnableRequest,
        observed: &Observed,
    ) -> Result<Admission, WireError> {
        let at = self.resident(request.id)?;
        let (wanted, had) = (request.parts.unwrap_or_default(), self.settings().parts.unwrap_or_default());
        self.add_parts(at, wanted)?;
        let settings = self.0.settings.get_or_insert_default();
        if !request.mount_point.is_empty() && request.mount_point != settings.mount_point {
            if had.file_system || !wanted.file_system {
                let message = format!("every machine mounts fs3 on {}: omit --mount", settings.mount_point);
                return refuse(ErrorKind::InvalidArgument, message);
            }
            settings.mount_point.clone_from(&request.mount_point);
        }
        self.add_disks(at, &request.disks, Vec::new(), observed)?;
        Ok(self.admission(at))
    }

    /// Notes that a machine runs, so that its token no longer yields its credential.
    pub(crate) fn mark_joined(&mut self, id: u32) -> Result<(), WireError> {
        let at = self.resident(id)?;
        self.0.machines[at].set_state(MachineState::Joined);
        Ok(())
    }

    /// Notes that a machine's groups and disks are in service, so that it founds and inherits nothing again.
    pub(crate) fn mark_active(&mut self, id: u32) -> Result<(), WireError> {
        let at = self.resident(id)?;
        self.0.machines[at].founds = None;
        self.0.machines[at].disks.iter_mut().for_each(|disk| disk.is_inherited = false);
        Ok(())
    }

    /// Records the machines that vote now, because `ff store` commands change the groups directly. An empty set means that
    /// the voters are unknown.
    pub(crate) fn record_voters(&mut self, voters: &BTreeSet<u32>) {
        for machine in self.0.machines.iter_mut().filter(|_| !voters.is_empty()) {
            machine.is_member = voters.contains(&machine.id) && (machine.is_member || !is_departing(machine));
        }
    }

    /// The machines that have one of these member IDs in a role.
    pub(crate) fn machines_of(&self, role: Role, members: &[u64]) -> BTreeSet<u32> {
        let has_one =
            |machine: &&Machine| role.member_id(machine.member_ids).is_some_and(|id| members.contains(&id));
        self.0.machines.iter().filter(has_one).map(|machine| machine.id).collect()
    }

    /// Chooses further members among the machines whose standbys are `running`. Members stay until they depart.
    pub(crate) fn assign_members(&mut self, running: &BTreeSet<u32>) {
        let machines = &mut self.0.machines;
        let staying = machines.iter().filter(|machine| machine.is_member && !is_departing(machine)).count();
        let is_standby = |machine: &Machine| {
            let is_ready = machine.state() == MachineState::Joined && running.contains(&machine.id);
            is_ready && machine.member_ids.is_some() && !machine.is_member
        };
        let available = staying + machines.iter().filter(|machine| is_standby(machine)).count();
        let wanted = available.min(MEMBERS);
        let promoted = machines.iter_mut().filter(|machine| is_standby(machine));
        promoted.take(wanted.saturating_sub(staying)).for_each(|machine| machine.is_member = true);
        if wanted > 0 {
            machines
                .iter_mut()
                .filter(|machine| is_departing(machine))
                .for_each(|machine| machine.is_member = false);
        }
    }

    /// Marks a machine as leaving, unless the cluster cannot exist without it.
    pub(crate) fn depart(&mut self, id: u32) -> Result<(), WireError> {
        let at = self.position(id)?;
        let machine = &self.0.machines[at];
        if is_departing(machine) {
            return Ok(());
        }
        let mut others =
            self.0.machines.iter().filter(|other| other.id != id && other.state() == MachineState::Joined);
        let can_succeed = |other: &Machine| {
            let has_role = |role: &Role| role.member_id(other.member_ids).is_some();
            Role::ALL.iter().all(|role| role.member_id(machine.member_ids).is_none() || has_role(role))
        };
        if machine.is_member && !others.any(can_succeed) {
            let name = &machine.name;
            return refuse(
                ErrorKind::Conflict,
                format!(
                    "{name} is the last machine that can run the control plane, so all files and jobs would be lost: join \
                     another machine first, or end the cluster with `ff cluster leave --force`"
                ),
            );
        }
        self.0.machines[at].set_state(MachineState::Leaving);
        Ok(())
    }

    pub(crate) fn delete(&mut self, id: u32) {
        self.0.machines.retain(|machine| machine.id != id);
    }

    pub(crate) fn set_address(&mut self, id: u32, address: IpAddr) {
        if let Ok(at) = self.position(id) {
            self.0.machines[at].address = address.to_string();
        }
    }
}

fn is_open(invitation: &Invitation, unix_s: u64) -> bool {
    !invitation.is_revoked
        && unix_s < invitation.expires_unix_s
        && invitation.machines < invitation.max_machines
}

fn invalid_token<T>(cause: &str) -> Result<T, WireError> {
    let next = "get a new join command with `ff cluster invite` on a machine of the cluster";
    refuse(ErrorKind::PermissionDenied, format!("the join token {cause}: {next}"))
}
