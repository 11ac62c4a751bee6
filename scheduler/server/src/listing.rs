//! Job listings. The actor builds one bounded page at a time, so a long queue delays nobody.

use crate::actor::{Handle, View};
use crate::arrays::{self, array_to};
use crate::auth::Caller;
use crate::convert::{Detail, listed_to, status};
use crate::forecast::{self, Forecasts};
use crate::privacy::redact;
use crate::waiting::Reasons;
use firefly_proto::scheduler as wire;
use firefly_types::{ErrorKind, JobId};
use prost::Message;
use scheduler_core::{Core, Forecast, Job, JobState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tonic::Status;

/// A listing without `all` shows the jobs that are unfinished, or ended within this time.
const RECENT_MS: u64 = 3_600_000;
/// A page ends at the first of these limits.
const MAX_PAGE_JOBS: usize = 4_000;
const MAX_PAGE_BYTES: usize = 2 << 20;
const MAX_PAGE_VISITS: usize = 30_000;
/// The limit on a listing without pages. Clients refuse larger replies.
const MAX_REPLY_BYTES: usize = 60 << 20;

struct Listing {
    /// Its `job_ids` and `array_indices` are sorted.
    request: wire::ListJobsRequest,
    caller: Caller,
    /// Empty unless it was requested.
    forecast: Arc<Forecast>,
}

/// The requested page, or all pages together if the request names none.
pub(crate) async fn list(
    actor: &Handle,
    forecasts: &Forecasts,
    mut request: wire::ListJobsRequest,
    caller: Caller,
) -> Result<wire::ListJobsReply, Status> {
    if request.own && caller.token.is_some() {
        request.user.clone_from(&caller.user);
    }
    request.job_ids.sort_unstable();
    request.array_indices.sort_unstable();
    let forecast = if request.expected_starts { forecasts.current().await? } else { Arc::default() };
    let listing = Arc::new(Listing { request, caller, forecast });
    let page = |start| {
        let listing = listing.clone();
        actor.query(move |view| listing.page(JobId(start), view))
    };
    if let Some(start) = listing.request.page_start {
        return page(start).await;
    }
    let (mut all, mut bytes) = (wire::ListJobsReply { jobs: Vec::new(), next_page_start: Some(0) }, 0);
    while let Some(start) = all.next_page_start {
        let next = page(start).await?;
        bytes += next.encoded_len();
        if bytes > MAX_REPLY_BYTES {
            let message = format!(
                "cannot list the jobs: the reply would exceed the fixed limit of {} MiB; select a user or jobs, or \
                 request pages with `page_start`",
                MAX_REPLY_BYTES >> 20
            );
            return Err(status(ErrorKind::TooLarge, message));
        }
        all.jobs.extend(next.jobs);
        all.next_page_start = next.next_page_start;
    }
    Ok(all)
}

impl Listing {
    fn page(&self, start: JobId, view: View<'_>) -> wire::ListJobsReply {
        let wire::ListJobsRequest { all, arrays, brief, page_start, .. } = self.request;
        let (jobs, mut next_page_start) = self.visit(start, view.core);
        let since = view.now.unix_ms.saturating_sub(RECENT_MS);
        let is_recent = |job: &&Job| all || job.ended_unix_ms == 0 || job.ended_unix_ms > since;
        let entries = match arrays {
            true => arrays::grouped(jobs.into_iter()),
            false => jobs.into_iter().map(|job| (None, vec![job])).collect(),
        };
        let (mut page, mut last_spec, mut bytes) = (Vec::new(), None, 0);
        let (mut reasons, mut merged) = (Reasons::default(), BTreeMap::<_, usize>::new());
        // An array is shown whole, or not at all.
        for (array, jobs) in entries.iter().filter(|(_, jobs)| jobs.iter().any(is_recent)) {
            let first = jobs[0];
            if page.len() >= MAX_PAGE_JOBS || bytes >= MAX_PAGE_BYTES {
                next_page_start = Some(first.id.0);
                break;
            }
            let merge_key = self.merge_key(first, view.core).filter(|_| array.is_none());
            if let Some((position, (_, index))) = merge_key.and_then(|key| merged.get(&key)).zip(first.array)
            {
                let entry: &mut wire::Job = &mut page[*position];
                entry.merged_indices.push(index);
                continue;
            }
            // A full specification can name its job, in `FIREFLY_HIDDEN_ENV`.
            let is_brief = brief || !self.caller.sees(&first.spec.user);
            // A job token sees less of an equal specification outside its scope.
            let shown_spec = (first.spec.address(), self.caller.reaches(first.id, view.core));
            let is_repeated = last_spec.replace(shown_spec) == Some(shown_spec);
            let detail = match is_brief {
                true if page_start.is_some() && is_repeated => Detail::Owner,
                true => Detail::Brief,
                false => Detail::Spec,
            };
            let job = match array {
                Some(array) => array_to(*array, jobs, view, detail, &mut reasons),
                None => Some(listed_to(first, view, detail, &mut reasons)),
            };
            let Some(mut job) = job.map(|job| redact(job, &self.caller, view.core)) else { continue };
            forecast::annotate(&mut job, jobs, &self.forecast);
            job.spec.take_if(|_| detail == Detail::Owner);
            job.spec.iter_mut().filter(|_| brief).for_each(|spec| spec.env.clear());
            bytes += job.encoded_len();
            merged.extend(merge_key.map(|key| (key, page.len())));
            page.push(job);
        }
        wire::ListJobsReply { jobs: page, next_page_start }
    }

    /// Equal for the jobs that may share an entry.
    fn merge_key(&self, job: &Job, core: &Core) -> Option<impl Ord + Copy + use<>> {
        let is_waiting = matches!(job.state, JobState::Pending | JobState::Held) && job.attempts.is_empty();
        let (array, _) = job.array.filter(|_| self.request.merge_waiting && is_waiting)?;
        Some((array, job.state == JobState::Held, job.spec.address(), self.caller.reaches(job.id, core)))
    }

    /// The matching jobs from `start` on, and the id at which the search stopped early.
    fn visit<'a>(&self, start: JobId, core: &'a Core) -> (Vec<&'a Job>, Option<u64>) {
        let (mut jobs, mut last_array) = (Vec::new(), None);
        for (visits, job) in self.candidates(start, core).enumerate() {
            // Only between arrays, which may be summarised.
            if last_array.replace(job.array_or_id()) != Some(job.array_or_id()) && visits >= MAX_PAGE_VISITS {
                return (jobs, Some(job.id.0));
            }
            jobs.extend(self.matches(job, core).then_some(job));
        }
        (jobs, None)
    }

    /// A superset of the matching jobs, oldest first.
    fn candidates<'a>(&self, start: JobId, core: &'a Core) -> Box<dyn Iterator<Item = &'a Job> + 'a> {
        let wire::ListJobsRequest { user, job_ids, .. } = &self.request;
        if job_ids.is_empty() {
            return core.jobs_from(start, Some(user.as_str()).filter(|user| !user.is_empty()));
        }
        // The array that contains `start` may have been requested by its own, lower id.
        let from = core.job(start).map_or(start, Job::array_or_id);
        let ids: BTreeSet<u64> =
            job_ids[job_ids.partition_point(|id| *id < from.0)..].iter().copied().collect();
        let mut next = start;
        // An array and one of its jobs may both have been requested.
        let is_new = move |job: &&Job| {
            let is_new = job.id >= next;
            next = next.max(JobId(job.id.0 + 1));
            is_new
        };
        Box::new(ids.into_iter().flat_map(|id| core.members(JobId(id))).filter(is_new))
    }

    /// Of other users' jobs, the user role sees only those in the queue.
    fn matches(&self, job: &Job, core: &Core) -> bool {
        let wire::ListJobsRequest { user, array_indices: indices, .. } = &self.request;
        (user.is_empty() || job.spec.user == *user)
            && (indices.is_empty()
                || job.array.is_some_and(|(_, index)| indices.binary_search(&index).is_ok()))
            && (self.caller.sees(&job.spec.user) || !(core.policy().private_queue || job.state.is_final()))
    }
}
