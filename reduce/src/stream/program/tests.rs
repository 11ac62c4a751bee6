//! An exhaustive search for deadlocks in all short programs of three ranks and two groups.
//!
//! The devices are the worst possible: each runs one command at a time, and blocks its host meanwhile. That covers shared
//! queues, full queues and kernels that load at any moment. A command that can run stays runnable, so one interleaving
//! decides for all. The engine is more cautious than the real one: it finishes a step only when all ranks have staged it.

use super::*;
use crate::device::{Device, DeviceCopy};
use crate::placement::Placement;
use crate::request::Shape;
use crate::shm::segment::{DEVICE_SLOT_BYTES, STREAM_SLOT_BYTES};
use crate::{DType, Operation, Options, RawBuf, ReduceOp, Request};
use std::sync::Arc;

const GROUPS: [&[usize]; 2] = [&[0, 1, 2], &[1, 2]];
const RANKS: usize = 3;

struct NoDevice;

impl Device for NoDevice {
    fn copy(&self, _: DeviceCopy) {}
}

/// A call of a group. Without an operation, it is another library's kernel, which ends when all ranks have started it.
#[derive(Clone, Copy, Debug)]
struct Call {
    group: usize,
    operation: Option<Operation>,
    /// The size of the whole tensor, in slots.
    slots: usize,
}

fn transfers(call: Call, operation: Operation, rank: usize, steps: &mut u64) -> Vec<Transfer> {
    let shape =
        Shape::new(rank as u32, Placement::new(&vec![0; GROUPS[call.group].len()]), Options::default());
    transfers_in(&shape, operation, call.slots * DEVICE_SLOT_BYTES, steps)
}

fn transfers_in(shape: &Shape, operation: Operation, bytes: usize, steps: &mut u64) -> Vec<Transfer> {
    let size = shape.size as usize;
    let buffer = |count| [RawBuf { ptr: std::ptr::dangling_mut(), count }];
    let block = bytes / size;
    let (input, output) = match operation {
        Operation::AllGather => (buffer(block), buffer(block * size)),
        Operation::ReduceScatter(_) => (buffer(block * size), buffer(block)),
        _ => (buffer(block * size), buffer(block * size)),
    };
    let request = Request { operation, dtype: DType::U8, input: &input, output: &output };
    let mut plan = request.plan_on_device(shape, Arc::new(NoDevice), 0).unwrap();
    let op = plan.device_op().unwrap();
    op.assign_steps(steps);
    op.stream(Box::new(|| false))
}

#[derive(Clone, Copy)]
enum Task {
    /// The engine gets a collective, which ends before this step.
    Submit(u64),
    Run(Command),
    StartKernel,
    EndKernel,
}

/// One rank's part of one group.
#[derive(Clone, Default)]
struct Member {
    /// The steps of all copies to the host, and to the device.
    steps: [Vec<u64>; 2],
    ended: [usize; 2],
    /// The end of each submitted collective.
    submitted: Vec<u64>,
    kernels: usize,
}

impl Member {
    /// The steps before this one have no outstanding copy in a direction.
    fn copied(&self, up: bool) -> u64 {
        let submitted = self.submitted.last().copied().unwrap_or(0);
        self.steps[usize::from(up)]
            .get(self.ended[usize::from(up)])
            .map_or(submitted, |&step| step.min(submitted))
    }
}

fn can_pass(members: &[Member], own: &Member, flag: Flag, value: u32) -> bool {
    let all = |up| members.iter().map(|member| member.copied(up)).min().unwrap();
    let free = all(false).min(all(true)) + DEVICE_SLOTS as u64;
    let (settled, index) = (all(false).min(free), value as usize - 1);
    match flag {
        Flag::DownPermitted => own.steps[0][index] < free,
        Flag::UpPermitted => own.steps[1][index] < settled,
        _ => own.submitted[index] <= settled.min(own.copied(true)),
    }
}

/// Whether all ranks finish. `change` edits each collective's commands.
fn finishes(program: &[Call], change: fn(&mut Vec<(Lane, Command)>)) -> bool {
    let mut members = GROUPS.map(|ranks| vec![Member::default(); ranks.len()]);
    let mut tasks: [Vec<(usize, usize, Task)>; RANKS] = Default::default();
    for (rank, tasks) in tasks.iter_mut().enumerate() {
        let mut groups: [(Counters, u64); 2] = Default::default();
        for &call in program {
            let Some(index) = GROUPS[call.group].iter().position(|&member| member == rank) else { continue };
            let task = |task| (call.group, index, task);
            let Some(operation) = call.operation else {
                tasks.extend([Task::StartKernel, Task::EndKernel].map(task));
                continue;
            };
            let (counters, steps) = &mut groups[call.group];
            let transfers = transfers(call, operation, index, steps);
            for transfer in &transfers {
                members[call.group][index].steps[usize::from(transfer.up)].push(transfer.step);
            }
            let mut commands = counters.collective(&transfers, |_| std::ptr::null_mut());
            change(&mut commands);
            tasks.push(task(Task::Submit(*steps)));
            tasks.extend(commands.into_iter().map(|(_, command)| task(Task::Run(command))));
        }
        tasks.reverse();
    }
    let mut run_next = |tasks: &mut Vec<(usize, usize, Task)>| {
        let Some(&(group, index, task)) = tasks.last() else { return false };
        let members = &mut members[group];
        match task {
            Task::Run(Command::Wait(flag, value)) if !can_pass(members, &members[index], flag, value) => {
                return false;
            }
            Task::EndKernel if members.iter().any(|other| other.kernels < members[index].kernels) => {
                return false;
            }
            Task::Run(Command::Write(flag, value)) => {
                members[index].ended[usize::from(flag == Flag::UpEnded)] = value as usize;
            }
            Task::Submit(end) => members[index].submitted.push(end),
            Task::StartKernel => members[index].kernels += 1,
            Task::Run(_) | Task::EndKernel => {}
        }
        tasks.pop().is_some()
    };
    while tasks.iter_mut().any(&mut run_next) {}
    tasks.iter().all(Vec::is_empty)
}

fn calls() -> Vec<Call> {
    let sum = ReduceOp::Sum;
    let operations = [Operation::AllReduce(sum), Operation::ReduceScatter(sum), Operation::AllGather];
    let mut calls = Vec::new();
    for group in 0..GROUPS.len() {
        calls.push(Call { group, operation: None, slots: 0 });
        for slots in [1, DEVICE_SLOTS + 1, 2 * DEVICE_SLOTS + 5] {
            calls.extend(operations.map(|operation| Call { group, operation: Some(operation), slots }));
        }
    }
    calls
}

#[test]
fn no_program_of_three_calls_deadlocks() {
    let calls = calls();
    for number in 0..calls.len().pow(3) {
        let program = [0, 1, 2].map(|digit| calls[number / calls.len().pow(digit) % calls.len()]);
        assert!(finishes(&program, |_| {}), "{program:?}");
    }
}

#[test]
fn control_a_wait_before_its_copies_are_enqueued_deadlocks() {
    // As if the caller enqueued only its wait for the result, and another thread the copies.
    let late_copies = |commands: &mut Vec<_>| commands.rotate_right(2);
    assert!(calls().iter().all(|call| finishes(&[*call], late_copies) == call.operation.is_none()));
}

#[test]
fn control_more_copies_to_the_host_than_slots_deadlock() {
    let host_first = |commands: &mut Vec<(Lane, _)>| commands.sort_by_key(|(lane, _)| *lane == Lane::Caller);
    let all_reduce = |slots| [Call { group: 0, operation: Some(Operation::AllReduce(ReduceOp::Sum)), slots }];
    assert!(finishes(&all_reduce(DEVICE_SLOTS - 1), host_first));
    assert!(!finishes(&all_reduce(DEVICE_SLOTS + 1), host_first));
}

#[test]
fn events_order_every_pair_of_copies_that_share_a_slot_or_a_piece() {
    for call in calls() {
        let Some(operation) = call.operation else { continue };
        let transfers = transfers(call, operation, 1, &mut 0);
        let commands = Counters::default().collective(&transfers, |transfer| transfer.step as *mut u8);
        // For each stream and event: the number of copies of each direction that are known to have ended.
        let (mut streams, mut events) = ([[0; 2]; 2], [[0; 2]; EVENTS]);
        for (lane, command) in commands {
            let up = lane == Lane::Caller;
            let known = &mut streams[usize::from(up)];
            match command {
                Command::Record(event) => events[event] = *known,
                Command::Await(event) => *known = [0, 1].map(|way| known[way].max(events[event][way])),
                Command::Copy { to, from, .. } => {
                    let step = if up { from as u64 } else { to as u64 };
                    let distance = if up { 0 } else { DEVICE_SLOTS as u64 };
                    let needed =
                        transfers.iter().filter(|other| other.up != up && other.step + distance <= step);
                    assert!(known[usize::from(!up)] >= needed.count(), "step {step} of {call:?}");
                    known[usize::from(up)] += 1;
                }
                Command::Wait(..) | Command::Write(..) => {}
            }
        }
        assert_eq!(events[CALLER_EVENT].iter().sum::<usize>(), transfers.len(), "{call:?}");
    }
}

/// The most commands that a collective puts on one stream, with eight ranks on each node.
fn longest_queue(nodes: usize, bytes: usize, slot_bytes: usize) -> usize {
    let placement = Placement::new(&Vec::from_iter((0..8 * nodes).map(|rank| rank / 8)));
    let shape = Shape::new(1, placement, Options::default());
    shape.slot_bytes(slot_bytes);
    let sum = ReduceOp::Sum;
    let queues =
        [Operation::AllReduce(sum), Operation::ReduceScatter(sum), Operation::AllGather].map(|operation| {
            let transfers = transfers_in(&shape, operation, bytes, &mut 0);
            let commands = Counters::default().collective(&transfers, |_| std::ptr::null_mut());
            let on_caller = commands.iter().filter(|(lane, _)| *lane == Lane::Caller).count();
            on_caller.max(commands.len() - on_caller)
        });
    queues.into_iter().max().unwrap()
}

#[test]
fn a_collective_of_up_to_2_gib_fits_in_a_devices_queue() {
    for nodes in [1, 2, 3, 16] {
        for mib in (1..=2048).step_by(23).chain([2048]) {
            let commands = longest_queue(nodes, mib << 20, STREAM_SLOT_BYTES);
            assert!(
                commands <= if mib <= 512 { 400 } else { 1000 },
                "{commands} for {mib} MiB on {nodes} nodes"
            );
        }
    }
}

#[test]
fn control_with_small_slots_a_layer_of_416_mib_fills_the_queue() {
    assert!(longest_queue(1, 416 << 20, DEVICE_SLOT_BYTES) > 1024);
}
