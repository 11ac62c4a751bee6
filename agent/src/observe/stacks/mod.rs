//! The stacks of a rank's processes.
//!
//! A helper process reads them with the rights of the job's owner. The job controls the memory and the files that it
//! parses, so it may block or crash. The agent kills it at a deadline, and uses what it has written until then.

mod helper;
mod native;
mod python;
mod registers;
mod roles;
mod threads;

pub(crate) use helper::helper_main;

use super::text::{self, MAX_LINE_BYTES, MAX_NAME_BYTES};
use super::trainers::Trainers;
use super::{Target, processes};
use crate::user;
use crate::worker::{Task, Worker};
use firefly_proto::scheduler as wire;
use helper::{Request, Subject};
use prost::Message;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use scheduler_job::Masker;
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::Duration;

/// Shorter than the scheduler's wait for the reply.
const TIMEOUT: Duration = Duration::from_secs(15);
const POLL_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };
const MAX_HELPERS_PER_RANK: usize = 4;
const MAX_PROCESSES: usize = 256;
const MAX_HELPER_OUTPUT_BYTES: usize = 32 << 20;
const MAX_REPLY_BYTES: usize = 1 << 20;

/// The requests in flight for one rank. Each holds a reference until its helper has exited.
#[derive(Default)]
pub(super) struct Requests(Arc<()>);

impl Requests {
    pub(super) fn start(
        &self,
        target: Target,
        masker: Option<Masker>,
        order: wire::StacksRank,
        reply: impl FnOnce(wire::RankStacks) + Send + 'static,
    ) {
        if Arc::strong_count(&self.0) > MAX_HELPERS_PER_RANK {
            return reply(refusal(
                &order,
                "earlier requests for its stacks have not finished; try again later",
            ));
        }
        let permit = self.0.clone();
        Task::start(TIMEOUT, move |worker| {
            let mut helper = None;
            let stacks = collect(worker, &target, masker, &order, &mut helper);
            helper.iter_mut().for_each(|helper| _ = helper.kill());
            reply(stacks.unwrap_or_else(|error| refusal(&order, &error)));
            // After the reply, because a helper that is blocked in the kernel exits late.
            helper.iter_mut().for_each(|helper| _ = helper.wait());
            drop(permit);
        });
    }
}

/// A reply without stacks.
pub(crate) fn refusal(order: &wire::StacksRank, error: &str) -> wire::RankStacks {
    let wire::StacksRank { job_id, epoch, rank, request, .. } = *order;
    wire::RankStacks { job_id, epoch, rank, request, error: error.into(), ..wire::RankStacks::default() }
}

fn collect(
    worker: &Worker,
    target: &Target,
    masker: Option<Masker>,
    order: &wire::StacksRank,
    helper: &mut Option<Child>,
) -> Result<wire::RankStacks, String> {
    let ended = || "it has ended".to_owned();
    let masker = masker.or_else(|| target.recover_masker(worker)).ok_or_else(ended)?;
    let user = user::credentials(&target.prepare().ok_or_else(ended)?)?;
    let mut all = processes::below(worker, target.status.shim);
    all.retain(|process| !process.has_ended());
    let mut trainers = Trainers::default();
    target.trace_dir().iter().for_each(|dir| trainers.update(worker, dir, &all));
    let mut chosen: Vec<_> = all.iter().collect();
    // The order decides which are left out for lack of time or space.
    chosen.sort_by_key(|process| {
        (trainers.state_of(process.pid).is_none(), !matches!(process.state, 'T' | 'D'))
    });
    let subjects = chosen.iter().take(MAX_PROCESSES).map(|process| Subject {
        pid: process.pid,
        start: process.start,
        has_children: all.iter().any(|other| other.parent == process.pid),
    });
    let request = Request::new(user, subjects.collect(), order.native);
    let output =
        run_helper(worker, &request, helper).map_err(|error| format!("cannot run the helper: {error}"))?;
    let mut found = BTreeMap::new();
    let mut rest = &output[..];
    // A later message about a process replaces the earlier one.
    while let Ok(process) = wire::ProcessStacks::decode_length_delimited(&mut rest) {
        found.insert(process.pid, process);
    }
    if found.is_empty() {
        return Err(if all.is_empty() {
            ended()
        } else {
            "the helper has failed; see the agent's log".into()
        });
    }
    roles::assign(&all, &trainers, &mut found);
    let mut stacks = refusal(order, "");
    let mut bytes = 0;
    for mut process in chosen.iter().filter_map(|process| found.remove(&process.pid)) {
        python::hide_probe(&mut process);
        clean(&mut process, &masker);
        if bytes + process.encoded_len() > MAX_REPLY_BYTES / 2 {
            process.omitted_threads += process.threads.len().saturating_sub(1) as u32;
            process.threads.truncate(1);
        }
        bytes += process.encoded_len();
        if bytes <= MAX_REPLY_BYTES {
            stacks.processes.push(process);
        }
    }
    stacks.omitted_processes = (all.len() - stacks.processes.len()) as u32;
    stacks.unix_ms = crate::sys::unix_ms();
    Ok(stacks)
}

/// Starts the helper, and returns its output up to the deadline.
fn run_helper(worker: &Worker, request: &Request, helper: &mut Option<Child>) -> io::Result<Vec<u8>> {
    let mut command = scheduler_job::program::program(false);
    command
        .args(["shim", "--stacks"])
        .env_clear()
        .current_dir("/")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let helper = helper.insert(command.spawn()?);
    let (mut input, mut output) =
        helper.stdin.take().zip(helper.stdout.take()).ok_or(io::ErrorKind::BrokenPipe)?;
    // The helper reads all of it before the job's owner can stop it.
    input.write_all(&serde_json::to_vec(request)?)?;
    drop(input);
    let (mut bytes, mut buffer) = (Vec::new(), vec![0; 64 << 10]);
    while worker.has_time() && bytes.len() < MAX_HELPER_OUTPUT_BYTES {
        if poll(&mut [PollFd::new(&output, PollFlags::IN)], Some(&POLL_TIMEOUT)).is_ok_and(|ready| ready > 0)
        {
            let length = output.read(&mut buffer)?;
            bytes.extend(&buffer[..length]);
            // A thread that is blocked in the kernel can keep the pipe open.
            if length == 0 || bytes.ends_with(helper::END) {
                break;
            }
        }
    }
    Ok(bytes)
}

/// Masks and shortens every text.
fn clean(process: &mut wire::ProcessStacks, masker: &Masker) {
    let clean = |text: &mut String, max_bytes| *text = text::line(masker, text, max_bytes);
    clean(&mut process.program, MAX_NAME_BYTES);
    clean(&mut process.error, MAX_LINE_BYTES);
    for thread in &mut process.threads {
        clean(&mut thread.name, MAX_NAME_BYTES);
        clean(&mut thread.file, MAX_LINE_BYTES);
        for frame in &mut thread.frames {
            clean(&mut frame.function, MAX_NAME_BYTES);
            clean(&mut frame.file, MAX_LINE_BYTES);
        }
    }
}
