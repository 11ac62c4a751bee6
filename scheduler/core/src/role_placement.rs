//! Where the roles of a job go: all at once, or none.
//!
//! In each group that the job uses, its first role stands in the queue for it. An offer to one of them places all roles.
//! As the head of a group, that role holds the nodes that the job needs there.
//!
//! Roles may share nodes, so this searches a view of all nodes instead of the index of free capacity. The same search
//! says whether they fit now, once some jobs have left, or ever.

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
    each: Amount,
    is_whole: bool,
    nodes: usize,
    /// The nodes that it may use, for each GPU model that it can get.
    choices: Vec<Vec<(&'a Node, &'a Standing)>>,
}

/// The cluster as a search sees it.
struct View<'a> {
    is_open: &'a dyn Fn(&Node, &Standing) -> bool,
    has_left: &'a dyn Fn(JobId) -> bool,
}

const IDLE_CLUSTER: View<'static> = View { is_open: &|_, _| true, has_left: &|_| true };

impl Need<'_> {
    /// Chooses nodes, and books them in `booked`.
    fn place(&self, view: &View<'_>, booked: &mut BTreeMap<NodeId, Node>) -> Option<Vec<NodeId>> {
        let search = |candidates: &Vec<(&Node, &Standing)>| {
            let (mut fitting, mut partly_used) = (Vec::new(), BTreeSet::new());
            for (node, standing) in candidates.iter().filter(|(node, s)| (view.is_open)(node, s)) {
                let (id, full) = (node.record.id, &standing.kind.full);
                let free = booked.get(&id).map_or_else(|| node.free_without(view.has_left), Node::free);
                let is_idle = free.slots == full.slots;
                if self.each.fits(&free) && (is_idle || !self.is_whole) {
                    fitting.push((free, id, &standing.site));
                    partly_used.extend((!is_idle && self.each.is_part_of(full)).then_some(id));
                }
            }
            fitting.sort_unstable();
            let mut places = Idle::new();
            fitting.into_iter().for_each(|(_, id, site)| places.entry(site).or_default().push(id));
            pack::sharing_gang(&places, self.nodes, self.job == STANDBYS, |id| partly_used.contains(&id))
        };
        let (candidates, nodes) = self.choices.iter().find_map(|choice| Some((choice, search(choice)?)))?;
        let chosen = BTreeSet::from_iter(&nodes);
        for (node, standing) in candidates.iter().filter(|(node, _)| chosen.contains(&node.record.id)) {
            let node = booked.entry(node.record.id).or_insert_with(|| {
                let mut copy = (*node).clone();
                node.jobs().filter(|job| (view.has_left)(*job)).for_each(|job| copy.give_back(job));
                copy
            });
            let amount = if self.is_whole { standing.kind.full } else { self.each };
            node.take(self.job, 0, amount, node.choose_gpus(&amount), self.is_whole);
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

    fn usable_nodes(&self, group: &str, avoid: &BTreeSet<NodeId>) -> Vec<(&Node, &Standing)> {
        let nodes =
            self.nodes.iter().filter(|(id, node)| node.record.info.group == group && !avoid.contains(id));
        nodes.filter_map(|(id, node)| Some((node, self.capacity.standing(*id)?))).collect()
    }

    /// The needs of the roles, the largest first.
    fn needs<'a>(&self, roles: impl Iterator<Item = &'a Job>, now: Now) -> Vec<Need<'_>> {
        let need = |role: &Job| {
            let (spec, spans) = (&role.spec, self.spans(role, now));
            let choices = spans.iter().map(|(avoid, _)| self.usable_nodes(&spec.group, avoid)).collect();
            Need {
                job: role.id,
                each: spec.request(),
                is_whole: spec.whole(),
                nodes: spec.nodes as usize,
                choices,
            }
        };
        let mut needs = Vec::from_iter(roles.map(need));
        needs.sort_by_key(|need| Reverse((need.is_whole, need.each)));
        needs
    }

    fn standby_needs(&self, job: &Job) -> Vec<Need<'_>> {
        let is_exempt = self.roles(job).any(|role| role.recovering);
        let need = |role: &Job| {
            let nodes = self.policy.standbys(&role.spec.group) as usize;
            (nodes > 0 && !is_exempt).then(|| {
                let choices = vec![self.usable_nodes(&role.spec.group, &BTreeSet::new())];
                Need { job: STANDBYS, each: Amount::default(), is_whole: true, nodes, choices }
            })
        };
        self.queued_roles(job).filter_map(need).collect()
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
                |_: &Node, s: &Standing| reaches.get(&s.kind.group).is_some_and(|r| s.kept <= most.min(*r));
            let mut placement = place_all(needs, &View { is_open: &is_open, has_left: &|_| false })?;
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
                place_all(&needs[..roles], &IDLE_CLUSTER).map_err(|role| (Block::TooLarge, role))?;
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
            let is_open = |node: &Node, _: &Standing| !besides.contains(&node.record.id);
            let placement =
                place_all(&needs, &View { is_open: &is_open, has_left: &|job| leaving.contains(&job) });
            Some(BTreeSet::from_iter(placement.ok()?.into_iter().flat_map(|(_, nodes)| nodes)))
        };
        let counts = Vec::from_iter(0..occupants.len());
        occupants.truncate(counts.partition_point(|count| without(&occupants[..*count]).is_none()));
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
        let is_complete =
            self.windows.is_empty() && self.nodes.values().all(|n| n.in_service() && n.strays.is_empty());
        if !is_complete || self.nodes.is_empty() || self.is_growing(now) {
            return Ok(());
        }
        let Err(lacking) = place_all(&self.needs(roles.iter(), now), &IDLE_CLUSTER) else { return Ok(()) };
        Err(Refusal::NoSuchNode(format!(
            "the roles do not fit together, even on idle nodes: none are left for the role {}; request less, or see \
             `ff node ls`",
            roles.iter().find(|role| role.id == lacking).map_or("", Job::role_name)
        )))
    }
}
