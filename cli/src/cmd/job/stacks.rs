//! `ff job stacks`: the Python and native stacks of a job's processes.

mod text;

use anyhow::{Result, bail};
use firefly_context::{Authenticated, sentence};
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{ProcessRole, StacksRequest};
use scheduler_client::label;
use scheduler_server::stack_groups::{Group, Grouping, Member};
use serde_json::{Value, json};

#[derive(clap::Args, Clone, Debug)]
pub struct StacksArgs {
    /// Job ID or name
    job: String,
    /// Only these ranks, numbered as in `ff job status`. A rank that runs torchrun includes its workers
    #[arg(long, value_name = "RANK", value_delimiter = ',')]
    rank: Vec<u32>,
    /// Add the frames of C, C++ and Rust code, and all threads. This may pause a thread briefly
    #[arg(long)]
    native: bool,
    /// Show the stacks that were saved at the job's latest hang
    #[arg(long, conflicts_with = "native")]
    saved: bool,
}

pub(super) async fn run(
    scheduler: &mut SchedulerClient<Authenticated>,
    args: StacksArgs,
    json: bool,
) -> Result<()> {
    let job = label(&super::get(scheduler, &args.job).await?);
    let is_selection = !args.rank.is_empty();
    let request =
        StacksRequest { job: job.clone(), ranks: args.rank, native: args.native, saved: args.saved };
    let mut stream = scheduler.stacks(request).await.map_err(|status| sentence(&status))?.into_inner();
    // Each reply is grouped at once, because those of thousands of ranks are large.
    let mut grouping = Grouping::default();
    while let Some(rank) = stream.message().await.map_err(|status| sentence(&status))? {
        grouping.add(rank);
    }
    let groups = grouping.groups();
    if json {
        println!("{}", serde_json::to_string_pretty(&to_json(&job, &grouping, &groups))?);
    } else {
        print!("{}", text::render(&job, &grouping, &groups, is_selection));
    }
    if groups.is_empty() {
        bail!("cannot read the stacks of {job}: no rank has returned any");
    }
    Ok(())
}

fn to_json(job: &str, grouping: &Grouping, groups: &[Group<'_>]) -> Value {
    let thread = |member: &Member| {
        json!({
            "rank": member.rank, "process_rank": member.process_rank, "node": member.node, "pid": member.pid,
            "program": member.program, "tid": member.thread.tid, "name": member.thread.name,
            "state": super::progress::state_name(member.thread.state()), "system_call": member.thread.system_call,
            "kernel_function": member.thread.kernel_function, "file": member.thread.file,
        })
    };
    let group = |group: &Group<'_>| {
        let frames = group.key.frames.iter().map(|frame| {
            json!({
                "function": frame.function, "file": frame.file, "line": frame.line,
                "native": frame.is_native, "library": frame.is_library,
            })
        });
        let role = match group.key.role {
            ProcessRole::Trainer => "trainer",
            ProcessRole::LoaderWorker => "loader-worker",
            ProcessRole::Launcher => "launcher",
            ProcessRole::Unspecified => "other",
        };
        json!({
            "role": role, "main_thread": group.key.is_main, "frames": Vec::from_iter(frames),
            "threads": Vec::from_iter(group.members.iter().copied().map(thread)),
        })
    };
    let errors = grouping.errors.iter().map(|(error, ranks)| json!({"error": error, "ranks": ranks}));
    json!({
        "job": job, "attempt": grouping.epoch, "unix_ms": grouping.unix_ms,
        "groups": Vec::from_iter(groups.iter().map(group)), "errors": Vec::from_iter(errors),
    })
}
