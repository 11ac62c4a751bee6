//! Where the roles of a job go: all at once, or none.
//!
//! In each group that the job uses, its first role stands in the queue for it. An offer to one of them places all roles.
//! As the head of a group, that role holds the nodes that the job needs there.
//!
//! Roles may share nodes, so each is booked on copies of its nodes before the next is placed. The same search says
//! whether they fit now, once some jobs have left, or ever.

use crate::amount::Amount;
use crate::capacity::{Idle, Kept, Standing};
use crate::fit::Block;
use crate::job::Job;
use crate::node::Node;
use crate::pack;
use crate::preempt::{Grip, Occupant};
use crate::quota::{Held, Owner};
use crate::refusal::Refusal;
use crate::reserve::{Plan, TRIMMED};
use crate::spec::JobSpec;
use crate::state::{Core, planted};
use crate::time::Now;
use firefly_types::{JobId, NodeId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The nodes of each role. GPUs must be assigned in this order.
pub(crate) type Placement = Vec<(JobId, Vec<NodeId>)>;

/// Stands for the standbys of a group, which are placed like a role on whole nodes.
const STANDBYS: JobId = JobId(0);

#[derive(Clone)]
struct Need<'a> {
    job: JobId,
    group: &'a str,
    each: Amount,
    is_whole: bool,
    nodes: usize,
    /// The nodes that it must avoid, for each GPU model that it can get.
    choices: Vec<BTreeSet<NodeId>>,
}

/// The cluster as a search sees it.
struct View<'a> {
    core: &'a Core,
    is_open: &'a dyn Fn(NodeId, &Standing) -> bool,
    /// The jobs that have left. `None` stands for all.
    left: Option<&'a BTreeSet<JobId>>,
}

impl View<'_> {
    fn has_left(&self, job: JobId) -> bool {
        self.left.is_none_or(|left| left.contains(&job))
    }

    /// The nodes that may have room. In a large cluster with a queue, these are few.
    fn candidates(&self, need: &Need<'_>) -> Vec<NodeId> {
        let Some(left) = self.left else { return self.core.nodes.keys().copied().collect() };
        let attempts = left.iter().filter_map(|job| self.core.jobs.get(job)?.attempt());
        let mut nodes = Vec::from_iter(attempts.flat_map(|a| a.seats_held()).map(|seat| seat.node));
        nodes.extend(self.core.capacity.with_room(need.group, &need.each, Kept::Claimed).flatten());
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }
}

impl Need<'_> {
    /// Chooses nodes, and books them on copies in `booked`. A full node needs no copy.
    fn place(&self, view: &View<'_>, booked: &mut BTreeMap<NodeId, Option<Node>>) -> Option<Vec<NodeId>> {
        let (core, has_left) = (view.core, |job| view.has_left(job));
        let (mut fitting, mut partly_used) = (Vec::new(), BTreeSet::new());
        let candidates = view.candidates(self);
        if candidates.len() < self.nodes {
            return None;
        }
        for id in candidates {
            let is_usable = |s: &&Standing| s.kind.group == self.group && (view.is_open)(id, s);
            let Some(standing) = core.capacity.standing(id).filter(is_usable) else { continue };
            let free = match booked.get(&id) {
                Some(Some(node)) => node.free(),
                Some(None) => continue,
                None => core.nodes.get(&id)?.free_without(has_left),
            };
            let is_idle = free.slots == standing.kind.full.slots;
            if self.each.fits(&free) && (is_idle || !self.is_whole) {
                fitting.push((free, id, &standing.site));
                partly_used.extend((!is_idle && self.each.is_part_of(&standing.kind.full)).then_some(id));
            }
        }
        fitting.sort_unstable();
        let nodes = self.choices.iter().find_map(|avoid| {
            let mut places = Idle::new();
            for (_, id, site) in fitting.iter().filter(|(_, id, _)| !avoid.contains(id)) {
                places.entry(*site).or_default().push(*id);
            }
            pack::sharing_gang(&places, self.nodes, self.job == STANDBYS, |id| partly_used.contains(&id))
        })?;
        for (id, node) in nodes.iter().filter_map(|id| core.nodes.get_key_value(id)) {
            if self.is_whole || self.each.slots == node.record.info.amount().slots {
                booked.insert(*id, None);
                continue;
            }
            let node = booked.entry(*id).or_default().get_or_insert_with(|| {
                let mut copy = node.clone();
                node.jobs().filter(|job| has_left(*job)).for_each(|job| copy.give_back(job));
                copy
            });
            node.take(self.job, 0, self.each, node.choose_gpus(&self.each), false);
        }
        Some(nodes)
    }
}

/// Places the needs one by one. One that finds no room goes first in the next try, because an earlier one may have taken
/// the only nodes that suit it. The error is the role that lacks room.
fn place_all(needs: &[Need<'_>], view: &View<'_>) -> Result<Placement, JobId> {
    let (mut order, mut lacking) = (Vec::from_iter(needs), STANDBYS);
    for _ in 0..2 * needs.len() {
        let mut booked = BTreeMap::new();
        let placed =
            Vec::from_iter(order.iter().map_while(|need| Some((need.job, need.place(view, &mut booked)?))));
        let Some(need) = order.get(placed.len()) else { return Ok(placed) };
        lacking = need.job;
        if placed.is_empty() {
            break;
        }
        order[..=placed.len()].rotate_right(1);
    }
    Err(lacking)
}

impl Core {
    /// The role that stands in the queue of this role's group.
    pub(crate) fn queued_role(&self, job: &Job) -> JobId {
        self.roles(job).find(|role| role.spec.group == job.spec.group).map_or(job.id, |role| role.id)
    }

    /// The roles that stand in the queues, one for each group.
    pub(crate) fn queued_roles<'a>(&'a self, job: &Job) -> impl Iterator<Item = &'a Job> + use<'a> {
        self.roles(job).filter(|role| self.queued_role(role) == role.id)
    }

    /// The needs of the roles, the largest first.
    fn needs<'a>(&self, roles: impl Iterator<Item = &'a Job>, now: Now) -> Vec<Need<'a>> {
        let need = |role: &'a Job| Need {
            job: role.id,
            group: &role.spec.group,
            each: role.spec.request(),
            is_whole: role.spec.whole(),
            nodes: role.spec.nodes as usize,
            choices: self.spans(role, now).into_iter().map(|(avoid, _)| avoid).collect(),
        };
        let mut needs = Vec::from_iter(roles.map(need));
        needs.sort_by_key(|need| Reverse((need.is_whole, need.each)));
        needs
    }

    fn standby_needs<'a>(&'a self, job: &Job) -> Vec<Need<'a>> {
        let is_exempt = self.roles(job).any(|role| role.recovering);
        let need = |role: &'a Job| {
            let (group, choices) = (role.spec.group.as_str(), vec![BTreeSet::new()]);
            let nodes = self.policy.standbys(group) as usize;
            let need = Need { job: STANDBYS, group, each: Amount::default(), is_whole: true, nodes, choices };
            (nodes > 0 && !is_exempt).then_some(need)
        };
        self.queued_roles(job).filter_map(need).collect()
    }

    /// Whether the needs fit on idle nodes. The error is the role that lacks room.
    fn fit_when_idle(&self, needs: &[Need<'_>]) -> Result<(), JobId> {
        let total: usize = needs.iter().map(|need| need.nodes).sum();
        // A role that has enough nodes for all roles finds room, whatever the others take.
        let has_plenty = |need: &Need<'_>| {
            let most = self.capacity.large_enough(need.group, &need.each).into_values().max().unwrap_or(0);
            need.choices.iter().any(|avoid| most >= total + avoid.len())
        };
        if needs.iter().all(has_plenty) {
            return Ok(());
        }
        place_all(needs, &View { core: self, is_open: &|_, _| true, left: None }).map(drop)
    }

    /// Whether the owner's quotas allow what the roles hold together.
    pub(crate) fn quota_allows_roles(&self, job: &Job, held: impl Fn(&Job) -> Held) -> bool {
        self.queued_roles(job).all(|first| {
            let of_group = self.roles(job).filter(|role| role.spec.group == first.spec.group);
            let sum = of_group.fold(Held::default(), |sum, role| sum.plus(held(role)));
            // A team's quotas span all groups.
            let by_type = self.roles(job).map(&held).fold(Held::default(), Held::plus).by_type;
            self.quota_allows(first.id, &Owner::of(first), Held { by_type, ..sum })
        })
    }

    /// A quick test that must hold for [`Core::place_roles`] to succeed.
    pub(crate) fn each_role_has_room(&self, job: &Job, kept: Kept) -> bool {
        self.roles(job).map(|role| &role.spec).all(|spec| {
            let reach = if spec.group == job.spec.group { kept } else { Kept::Claimed };
            self.capacity.available(&spec.group, &spec.request(), spec.whole(), reach) >= spec.nodes as usize
        })
    }

    /// The nodes on which the roles can start now, or the obstacle and the role that meets it. `kept` applies to the
    /// group of `job`.
    pub(crate) fn place_roles(&self, job: &Job, kept: Kept, now: Now) -> Result<Placement, (Block, JobId)> {
        let reach = |first: &Job| match self.heads.get(&first.spec.group).and_then(|head| self.jobs.get(head))
        {
            _ if first.spec.group == job.spec.group => kept,
            // Two heads with roles could otherwise each hold, in one group, what the other lacks.
            Some(head) if self.queued_roles(head).count() == 1 => Kept::Open,
            _ => Kept::Claimed,
        };
        let reaches =
            BTreeMap::from_iter(self.queued_roles(job).map(|first| (&first.spec.group, reach(first))));
        let mut needs = self.needs(self.roles(job), now);
        let roles = needs.len();
        needs.extend(self.standby_needs(job).into_iter().filter(|_| !self.made_way(job)));
        let within = |most: Kept, needs: &[Need<'_>]| {
            let is_open =
                |_, s: &Standing| reaches.get(&s.kind.group).is_some_and(|r| s.kept <= most.min(*r));
            let view = View { core: self, is_open: &is_open, left: Some(&BTreeSet::new()) };
            let mut placement = place_all(needs, &view)?;
            placement.retain(|(role, _)| *role != STANDBYS);
            Ok(placement)
        };
        let is_allowed = |placement: &Placement| {
            let nodes = |role: &Job| placement.iter().find(|(id, _)| *id == role.id).map(|(_, nodes)| nodes);
            self.quota_allows_roles(job, |role| self.held_on(role, nodes(role).into_iter().flatten()))
        };
        let mut placement = match within(Kept::Open, &needs).or_else(|_| within(Kept::Claimed, &needs)) {
            Ok(placement) if is_allowed(&placement) => placement,
            Ok(_) => return Err((Block::Quota, job.id)),
            Err(_) => {
                self.fit_when_idle(&needs[..roles]).map_err(|role| (Block::TooLarge, role))?;
                within(Kept::Claimed, &needs[..roles]).map_err(|role| (Block::NoRoom, role))?;
                return Err((Block::Standby, job.id));
            }
        };
        // An elastic role also takes the free nodes that no queued job wants. It does not grow later.
        for index in 0..roles {
            let Some(role) = self.jobs.get(&needs[index].job).filter(|role| role.spec.is_elastic()) else {
                continue;
            };
            let is_wanted = self.queue.classes_of(&role.spec.group).map(|(.., jobs)| jobs).sum::<usize>() > 1;
            let mut sizes = needs[index].nodes + 1..role.spec.largest() as usize + 1;
            while !sizes.is_empty() && !is_wanted {
                let (size, mut larger) = (sizes.start.midpoint(sizes.end), needs.clone());
                larger[index].nodes = size;
                match within(Kept::Open, &larger).ok().filter(is_allowed) {
                    Some(found) => (placement, needs, sizes.start) = (found, larger, size + 1),
                    None => sizes.end = size,
                }
            }
        }
        placement.iter_mut().for_each(|(_, nodes)| self.sort_by_place(nodes));
        placement.truncate(if planted!(self, RolesStartApart) { 1 } else { roles });
        Ok(placement)
    }

    /// The cheapest way to room for all roles. It has the nodes in the group of `job`, and the occupants of all groups.
    pub(crate) fn plan_roles(
        &self,
        job: &Job,
        own: &[Occupant],
        besides: &BTreeSet<NodeId>,
        now: Now,
    ) -> Option<Plan> {
        let mut occupants = own.to_vec();
        for first in self.queued_roles(job).filter(|first| first.spec.group != job.spec.group) {
            // There, only a head may preempt, and it does so in the pass of that group.
            let loose =
                if self.heads.get(&first.spec.group) == Some(&first.id) { Grip::Leaving } else { Grip::Firm };
            let theirs = self.occupants(first.id, false, now).into_iter();
            occupants.extend(
                theirs.map(|o| if o.grip == Grip::Loose { Occupant { grip: loose, ..o } } else { o }),
            );
        }
        occupants.sort_unstable();
        let mut needs = self.needs(self.roles(job), now);
        needs.extend(self.standby_needs(job));
        let without = |leaving: &[Occupant]| {
            let leaving = BTreeSet::from_iter(leaving.iter().map(|o| o.job));
            let view =
                View { core: self, is_open: &|node, _| !besides.contains(&node), left: Some(&leaving) };
            Some(BTreeSet::from_iter(place_all(&needs, &view).ok()?.into_iter().flat_map(|(_, nodes)| nodes)))
        };
        // A search takes time for each job that leaves, and mostly few must.
        let (mut least, mut most) = (0, 1);
        while most < occupants.len() && without(&occupants[..most]).is_none() {
            (least, most) = (most + 1, most * 2);
        }
        let counts = Vec::from_iter(least..most.min(occupants.len()));
        occupants.truncate(least + counts.partition_point(|count| without(&occupants[..*count]).is_none()));
        let mut nodes = without(&occupants)?;
        let present = |nodes: &BTreeSet<NodeId>| {
            BTreeSet::from_iter(nodes.iter().filter_map(|node| self.nodes.get(node)).flat_map(Node::jobs))
        };
        let on_nodes = present(&nodes);
        occupants.retain(|o| on_nodes.contains(&o.job));
        // The dearest that are not needed after all stay.
        for index in (0..occupants.len()).rev().filter(|index| *index < TRIMMED) {
            let spared = occupants.remove(index);
            match without(&occupants) {
                Some(other) => nodes = other,
                None => occupants.insert(index, spared),
            }
        }
        let on_nodes = present(&nodes);
        occupants.retain(|o| on_nodes.contains(&o.job));
        nodes
            .retain(|node| self.nodes.get(node).is_some_and(|node| node.record.info.group == job.spec.group));
        Some(Plan { nodes, occupants })
    }

    /// Refuses roles that each fit the cluster, but not together. Nodes that are out of service might suffice.
    pub(crate) fn check_roles_fit(&self, specs: &[JobSpec], now: Now) -> Result<(), Refusal> {
        let roles =
            Vec::from_iter((1..).zip(specs).map(|(id, spec)| Job::new(JobId(id), spec.clone().into(), now)));
        let Err(lacking) = self.fit_when_idle(&self.needs(roles.iter(), now)) else { return Ok(()) };
        let is_complete =
            self.windows.is_empty() && self.nodes.values().all(|n| n.in_service() && n.strays.is_empty());
        if !is_complete || self.nodes.is_empty() || self.is_growing(now) {
            return Ok(());
        }
        Err(Refusal::NoSuchNode(format!(
            "the roles do not fit together, even on idle nodes: none are left for the role {}; request less, or see \
             `ff node ls`",
            roles.iter().find(|role| role.id == lacking).map_or("", Job::role_name)
        )))
    }
}
