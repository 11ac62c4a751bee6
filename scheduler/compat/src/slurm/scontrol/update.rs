//! `scontrol update`.

use super::job_name;
use super::show::named_nodes;
use crate::slurm::dependencies::Dependencies;
use crate::slurm::hosts::{Names, all_nodes};
use crate::slurm::options::time_limit_seconds;
use crate::slurm::times;
use anyhow::Result;
use firefly_context::{Global, Usage, sentence};
use firefly_proto::scheduler::{
    self as wire, CordonNodeRequest, GetJobRequest, ReorderJobRequest, UpdateJobRequest,
};
use std::collections::BTreeMap;

/// Values by their keys in lower case.
type Settings<'a> = BTreeMap<String, &'a str>;

pub(super) async fn update(words: &[&str], global: &Global) -> Result<()> {
    let mut settings = Settings::new();
    let mut words = words.iter();
    while let Some(word) = words.next() {
        // `scontrol update job 12 …` is common too.
        let setting =
            word.split_once('=').or_else(|| Some((word, words.next().filter(|_| settings.is_empty())?)));
        let (key, value) =
            setting.ok_or_else(|| Usage(format!("invalid setting {word:?}: use the form Key=Value")))?;
        settings.insert(key.to_ascii_lowercase(), value);
    }
    if let Some(job) = settings.remove("jobid").or_else(|| settings.remove("job")) {
        update_job(job_name(job), settings, global).await
    } else if let Some(nodes) = settings.remove("nodename").or_else(|| settings.remove("node")) {
        update_nodes(nodes, settings, global).await
    } else {
        Err(Usage("`scontrol update` needs JobId=ID or NodeName=LIST".into()).into())
    }
}

async fn update_job(job: String, settings: Settings<'_>, global: &Global) -> Result<()> {
    let mut scheduler = global.open()?.scheduler().await?;
    let unchanged = UpdateJobRequest { job: job.clone(), ..UpdateJobRequest::default() };
    let (mut request, mut priority) = (unchanged.clone(), None);
    for (key, value) in settings {
        let invalid = |cause: String| Usage(format!("invalid {key}={value}: {cause}"));
        match key.as_str() {
            "timelimit" | "timelimit+" | "timelimit-" => {
                let sign = key
                    .chars()
                    .last()
                    .into_iter()
                    .chain(value.chars().take(1))
                    .find(|c| ['+', '-'].contains(c));
                let ms = time_limit_seconds(value.trim_start_matches(['+', '-']))?.saturating_mul(1_000);
                let Some(sign) = sign else {
                    request.time_limit_ms = Some(ms);
                    continue;
                };
                let current =
                    scheduler.get_job(GetJobRequest { job: job.clone() }).await.map_err(|s| sentence(&s))?;
                let current = current.into_inner().spec.unwrap_or_default().time_limit_ms;
                let new = if sign == '+' { current.checked_add(ms) } else { current.checked_sub(ms) };
                let new = new.filter(|new| *new > 0 && current > 0);
                request.time_limit_ms =
                    Some(new.ok_or_else(|| invalid("the job has no limit, or a shorter one".into()))?);
            }
            "jobname" | "name" => request.name = Some(value.to_owned()),
            "comment" | "account" | "wckey" => drop(request.labels.insert(key.clone(), value.to_owned())),
            "starttime" => request.begin_unix_ms = Some(times::next(value).map_err(invalid)?),
            "arraytaskthrottle" => {
                request.array_parallel = Some(value.parse().map_err(|_| invalid("expected a number".into()))?)
            }
            "priority" => priority = Some(scheduler_client::priority(value).map_err(invalid)?),
            "dependency" => {
                let Dependencies { after, any, singleton } = value.parse().map_err(invalid)?;
                if singleton {
                    return Err(invalid("singleton can be set only at submission".into()).into());
                }
                request.dependencies = Some(wire::Dependencies { after, any });
            }
            _ => {
                return Err(
                    Usage(format!("cannot update {key} of a job; `scontrol --help` lists the keys")).into()
                );
            }
        }
    }
    if request == unchanged && priority.is_none() {
        return Err(Usage("nothing to update: add a setting such as TimeLimit=2:00:00".into()).into());
    }
    if request != unchanged {
        scheduler.update_job(request).await.map_err(|s| sentence(&s))?;
    }
    if priority.is_some() {
        scheduler
            .reorder_job(ReorderJobRequest { job, priority, ..Default::default() })
            .await
            .map_err(|s| sentence(&s))?;
    }
    Ok(())
}

async fn update_nodes(list: &str, mut settings: Settings<'_>, global: &Global) -> Result<()> {
    let reason = settings.remove("reason").unwrap_or_default();
    let cordon = match settings.remove("state").map(str::to_ascii_uppercase).as_deref() {
        // Slurm's drain lets running jobs finish, like Firefly's cordon.
        Some("DRAIN") if settings.is_empty() => true,
        Some("RESUME" | "UNDRAIN" | "IDLE") if settings.is_empty() => false,
        _ => {
            return Err(Usage(
                "a node accepts only State=DRAIN or State=RESUME, and Reason; see `ff node --help`".into(),
            )
            .into());
        }
    };
    let mut scheduler = global.open()?.scheduler().await?;
    let nodes = all_nodes(&mut scheduler).await?;
    for node in named_nodes(list, &nodes, &Names::new(&nodes))? {
        let request = CordonNodeRequest {
            node_id: node.node_id,
            cordon,
            reason: reason.to_owned(),
            ..Default::default()
        };
        scheduler.cordon_node(request).await.map_err(|s| sentence(&s))?;
    }
    Ok(())
}
