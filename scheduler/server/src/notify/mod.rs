//! Notifications when a job starts, ends, fails, is requeued or has an incident, by webhook and by mail.
//!
//! Delivery runs outside the scheduler's task, so a recipient that hangs delays no job. Notifications are not stored:
//! those in flight when the scheduler stops are lost.

mod delivery;

use crate::auth::Caller;
use crate::convert::{exit_code, state_word, status};
use crate::diagnoses::Diagnoses;
use crate::logs::JobLogs;
use crate::secrets;
use delivery::{Notification, origin};
use firefly_proto::scheduler::Incident;
use firefly_types::{ClusterSecret, ErrorKind, JobId};
use scheduler_core::{Core, Job, JobSpec, JobState, Policy, is_mail_address};
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::mpsc;
use tonic::Status;

/// The job's variable that holds the URL of its webhook.
pub const WEBHOOK: &str = "FIREFLY_WEBHOOK";
/// The maximum number of undelivered notifications of one user.
const MAX_QUEUED: usize = 1_000;

/// Whether the job itself asks for notifications. The webhook of any other has not been checked.
fn may_use_webhook(spec: &JobSpec) -> bool {
    !spec.notify.is_empty() || spec.on_idle_gpus == "notify"
}

/// Rejects a webhook that the caller may not use. Returns a warning if notifications cannot be delivered.
pub(crate) fn check(spec: &JobSpec, caller: &Caller, policy: &Policy) -> Result<Option<String>, Status> {
    if !may_use_webhook(spec) {
        return Ok(None);
    }
    let Some(url) = spec.env.get(WEBHOOK) else {
        let options =
            if spec.notify.is_empty() { "--on-idle-gpus notify" } else { "--notify and --mail-type" };
        let warning = format!(
            "ignoring {options}: the scheduling policy has no `mail_command`, and {WEBHOOK} is not set"
        );
        return Ok(policy.mail_command.is_empty().then_some(warning));
    };
    let invalid = || status(ErrorKind::InvalidArgument, format!("{WEBHOOK} is not an http or https URL"));
    let wanted = origin(url).ok_or_else(invalid)?;
    if caller.only_own()
        && !policy.webhook_origins.iter().any(|allowed| origin(allowed).as_ref() == Some(&wanted))
    {
        let what = format!(
            "permission denied: cannot send notifications to {wanted}; ask an administrator to add it to \
             `webhook_origins` in the scheduling policy"
        );
        return Err(status(ErrorKind::PermissionDenied, what));
    }
    Ok(None)
}

/// What has been announced of a job or an array.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Progress {
    has_started: bool,
    has_ended: bool,
}

/// Turns changes of jobs into notifications.
pub(crate) struct Notifier {
    /// By job, or by the first job of an array, which is announced as a whole.
    progress: HashMap<JobId, Progress>,
    /// Each user has a queue, so that one user's slow recipient does not delay the others.
    queues: HashMap<String, mpsc::Sender<Notification>>,
    logs: Arc<JobLogs>,
    secret: ClusterSecret,
}

impl Notifier {
    /// Starts from the existing jobs, whose earlier events a previous leader has announced.
    pub(crate) fn new(core: &Core, logs: Arc<JobLogs>, secret: ClusterSecret) -> Self {
        let mut notifier = Self { progress: HashMap::new(), queues: HashMap::new(), logs, secret };
        for job in core.jobs().filter(|job| !job.spec.notify.is_empty()) {
            notifier.advance(core, job);
        }
        notifier
    }

    pub(crate) fn remove(&mut self, job: JobId) {
        self.progress.remove(&job);
    }

    /// Records a job's state, and returns the event that it amounts to.
    fn advance(&mut self, core: &Core, job: &Job) -> Option<&'static str> {
        let members = || core.members(job.array_or_id());
        let progress = self.progress.entry(job.array_or_id()).or_default();
        let before = *progress;
        let requeued_after = job.requeued.map(|(epoch, _)| epoch);
        let is_requeued = requeued_after == Some(job.epoch()) && !job.state.is_final();
        let has_run = job.attempts.iter().any(|a| a.running_unix_ms > 0 && Some(a.epoch) > requeued_after);
        let is_reset = is_requeued && (job.array.is_none() || before.has_ended);
        progress.has_started = has_run || (before.has_started && !is_reset);
        progress.has_ended =
            job.state.is_final() && (before.has_ended || members().rev().all(|j| j.state.is_final()));
        if progress.has_ended && !before.has_ended {
            Some(if members().all(|job| job.state == JobState::Succeeded) { "end" } else { "fail" })
        } else if progress.has_started && !before.has_started {
            Some("start")
        } else {
            (is_reset && before.has_started).then_some("requeue")
        }
    }

    /// Announces a durable change of a job, if its owner has asked for that.
    pub(crate) fn observe(&mut self, core: &Core, id: JobId, diagnoses: &Diagnoses) {
        let Some(job) = core.job(id) else { return };
        let Some(event) = self.advance(core, job) else { return };
        // A failure is also an end.
        if !job.spec.notify.iter().any(|wanted| wanted == event || (wanted == "end" && event == "fail")) {
            return;
        }
        let failed = |job: &&Job| event == "fail" && job.state != JobState::Succeeded;
        let subject = core.members(job.array_or_id()).find(failed).unwrap_or(job);
        let cause = diagnoses
            .incidents(subject.id)
            .last()
            .filter(|i| event == "fail" && i.epoch == subject.epoch().0);
        self.send(event, job, self.notification(event, subject, cause, core.policy()));
    }

    /// Announces a new incident.
    pub(crate) fn incident(&mut self, core: &Core, id: JobId, incident: &Incident) {
        if let Some(job) = core.job(id) {
            self.send("incident", job, self.notification("incident", job, Some(incident), core.policy()));
        }
    }

    fn send(&mut self, event: &str, job: &Job, notification: Notification) {
        let queue = self.queues.entry(job.spec.user.clone()).or_insert_with(|| {
            let (queue, notifications) = mpsc::channel(MAX_QUEUED);
            tokio::spawn(delivery::run(notifications, self.logs.clone()));
            queue
        });
        if queue.try_send(notification).is_err() {
            let text =
                format!("cannot send the {event} notification: {MAX_QUEUED} earlier ones are undelivered");
            self.logs.note(job.id, job.epoch(), &text);
        }
    }

    fn notification(
        &self,
        event: &str,
        job: &Job,
        incident: Option<&Incident>,
        policy: &Policy,
    ) -> Notification {
        let (id, spec) = (job.array_or_id(), &job.spec);
        let verb = match event {
            "start" => "started",
            "requeue" => "was requeued",
            "incident" => "has an incident",
            _ if job.state == JobState::Stopped => "was stopped",
            _ => state_word(job.state),
        };
        let subject = format!("Job {id} ({}) {verb}", spec.name);
        let lines = incident.map_or(&[][..], |incident| &incident.lines);
        // Chat services show only this field, in a channel that several users may share.
        let mut headline = format!("Job {id} ({}) of {} {verb}", spec.name, spec.user);
        if event == "fail" {
            let member = if job.array.is_some() { format!("{}: ", job.label()) } else { String::new() };
            headline += &format!(": {member}{}", job.reason);
        }
        let text = lines.iter().fold(headline, |text, line| format!("{text}\n{line}"));
        let json = serde_json::json!({
            "text": without_markup(&text),
            "event": event,
            "job": id.to_string(),
            "job_id": id.0,
            "name": spec.name,
            "user": spec.user,
            "state": state_word(job.state),
            "reason": job.reason,
            "exit_code": exit_code(job),
            "incident": incident.map(|incident| incident.kind().name()),
        });
        // No line starts with a user's text, which `mail` could read as an escape.
        let reason = firefly_types::text::visible(&job.reason);
        let details: String = lines
            .iter()
            .map(|line| ["Incident: ", &firefly_types::text::visible(line), "\n"].concat())
            .collect();
        let body = format!(
            "{subject}\n\nJob: {}\nState: {}\nReason: {reason}\n{details}",
            job.label(),
            state_word(job.state)
        );
        let address = if spec.mail_address.is_empty() { &spec.user } else { &spec.mail_address };
        let mail = (!policy.mail_command.is_empty() && is_mail_address(address))
            .then(|| ([&policy.mail_command[..], &["-s".into(), subject, address.clone()]].concat(), body));
        let webhook = secrets::decrypt(&self.secret, spec, WEBHOOK).filter(|_| may_use_webhook(spec));
        let webhook = webhook.map(|url| (url, json.to_string()));
        Notification { job: job.id, epoch: job.epoch(), webhook, mail }
    }
}

/// Text in which chat services find no mention, and no link with a misleading title. Slack reads its own markup, and
/// others read Markdown.
fn without_markup(text: &str) -> String {
    let escapes = [("&", "&amp;"), ("<", "&lt;"), (">", "&gt;"), ("@", "@\u{200b}"), ("](", "]\u{200b}(")];
    escapes.iter().fold(text.to_owned(), |text, (markup, escaped)| text.replace(markup, escaped))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jobs_name_makes_no_mention_or_link() {
        let text = without_markup("<!channel> @all [log](https://example.org)");
        assert_eq!(text, "&lt;!channel&gt; @\u{200b}all [log]\u{200b}(https://example.org)");
    }
}
