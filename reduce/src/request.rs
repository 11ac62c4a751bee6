//! From what a caller asks to how it is carried out: checks, the operation's descriptor, and the
//! choice of algorithm. All ranks choose alike, because the choice depends only on the
//! descriptor and on what the group's forming has settled for all ranks.

use crate::ReduceError;
use crate::cutoffs::Algorithm;
use crate::device::{Device, DeviceSums};
use crate::dtype::{DType, ReduceOp};
use crate::header::{Descriptor, LAYOUT_SHIFT, NO_REDOP, NO_ROOT, ON_DEVICES, OpKind, division};
use crate::kernels::{Stage, partial};
use crate::leaves::Leaves;
use crate::ops::Body;
use crate::ops::between::{Between, Part};
use crate::ops::device::DeviceOp;
use crate::ops::exchange::{Block, Exchange, OwnBlock};
use crate::ops::levels::{self, Task, TwoLevels, Way};
use crate::ops::reduce::{Slice, Wanted, WireReduce};
use crate::options::Options;
use crate::perf::Collective;
use crate::placement::Placement;
use crate::shm::arena::{ArenaOp, Mode, Pair, Places};
use crate::shm::segment::{DEVICE_SLOT_BYTES, DEVICE_SLOTS};
use firefly_types::lock;
use std::ops::Range;
use std::sync::{Arc, Mutex, OnceLock};

/// All-gather and reduce-scatter go in two levels from this block size on. Below, one message to each rank
/// is cheaper than a step in the slots for each rank.
const LEVELS_BLOCK_BYTES: usize = 32 << 10;

/// On more nodes, the roots of the pieces in flight are too few to keep all links busy.
const MAX_NODES_WITH_DIRECT_BLOCKS: usize = DEVICE_SLOTS / 4;

/// A caller's memory: address and number of elements.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub struct RawBuf {
    /// First element; may be null when `count` is 0.
    pub ptr: *mut u8,
    /// Elements.
    pub count: usize,
}

/// Which operation; the memory goes into [`Request`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Operation {
    /// Every rank gets the reduction of all inputs.
    AllReduce(ReduceOp),
    /// Every rank gets the sum of `leaves` leaves, along the canonical tree over them whatever the number of ranks.
    /// Rank r of n stands for those from ⌈r · leaves / n⌉ to before ⌈(r + 1) · leaves / n⌉, and gives one partial
    /// result for each whole subtree among them.
    AllReduceLeaves {
        /// Sum, or average over the leaves.
        op: ReduceOp,
        /// How many.
        leaves: u32,
    },
    /// `root` gets the reduction of all inputs.
    Reduce {
        op: ReduceOp,
        /// Who gets it.
        root: u32,
    },
    /// Every rank gets `root`'s input.
    Broadcast {
        /// Whose.
        root: u32,
    },
    /// Every rank gets every input.
    AllGather,
    /// Rank i gets the reduction of everybody's block i.
    ReduceScatter(ReduceOp),
    /// Rank i gets everybody's block i.
    AllToAll,
    /// `root` gets every input.
    Gather {
        /// Who gets them.
        root: u32,
    },
    /// Rank i gets `root`'s block i.
    Scatter {
        /// Whose.
        root: u32,
    },
    /// To one rank.
    Send {
        /// Whom.
        peer: u32,
        /// Matches the receiver's.
        tag: u32,
    },
    /// From one rank.
    Recv {
        /// Whom.
        peer: u32,
        /// Matches the sender's.
        tag: u32,
    },
    /// From whoever comes first.
    RecvAny {
        /// Matches the sender's.
        tag: u32,
    },
    /// Nobody returns before everybody came.
    Barrier,
}

/// An operation with its memory. `input` and `output` are either one buffer or one per rank; see
/// the table in `ffreduce.h`.
pub struct Request<'a> {
    pub operation: Operation,
    /// Type of the elements.
    pub dtype: DType,
    /// What this rank contributes.
    pub input: &'a [RawBuf],
    /// What this rank gets.
    pub output: &'a [RawBuf],
}

/// A checked request.
pub(crate) enum Plan {
    Collective { descriptor: Descriptor, body: Body },
    Send { peer: u32, tag: u32, ptr: *const u8, len: usize, dtype: DType },
    Recv { peer: Option<u32>, tag: u32, ptr: *mut u8, len: usize, dtype: DType },
}

// SAFETY: the raw pointers are memory of a submitted operation, handed over with it.
unsafe impl Send for Plan {}

impl Plan {
    pub(crate) fn device_op(&mut self) -> Option<&mut DeviceOp> {
        match self {
            Self::Collective { body: Body::Device(op), .. } => Some(op),
            _ => None,
        }
    }
}

/// The group as far as plans depend on it.
pub(crate) struct Shape {
    pub(crate) rank: u32,
    pub(crate) size: u32,
    /// All ranks share memory, and may use the staging slots.
    arena: bool,
    /// Some ranks share memory, and may use the staging slots.
    mixed: bool,
    /// Every rank is alone on its node.
    apart: bool,
    /// Nodes may reduce inside first.
    reduces_in_levels: bool,
    placement: Arc<Placement>,
    /// As if every rank were alone on its node: each sends its share itself.
    flat: Arc<Placement>,
    pub(crate) options: Options,
    pub(crate) device_sums: Mutex<DeviceSums>,
    slot_bytes: OnceLock<usize>,
    /// All ranks, in order.
    everyone: Arc<[u32]>,
}

impl Shape {
    /// The size of the staging slots for device memory, which the first caller chooses.
    pub(crate) fn slot_bytes(&self, wanted: usize) -> usize {
        *self.slot_bytes.get_or_init(|| wanted)
    }

    pub(crate) fn new(rank: u32, placement: Placement, options: Options) -> Self {
        let size = placement.ranks() as u32;
        // Payloads that are to be checked take the links, which check them.
        let slots = !options.checksums && placement.nodes().iter().all(|node| ArenaOp::fits(node.len()));
        let mixed = slots && placement.is_mixed();
        Self {
            rank,
            size,
            arena: slots && size > 1 && placement.nodes().len() == 1,
            mixed,
            apart: placement.nodes().len() == placement.ranks(),
            reduces_in_levels: mixed && (placement.is_subtrees() || !options.deterministic),
            placement: Arc::new(placement),
            flat: Arc::new(Placement::new(&(0..size).collect::<Vec<_>>())),
            options,
            device_sums: Mutex::default(),
            slot_bytes: OnceLock::new(),
            everyone: (0..size).collect(),
        }
    }
}

fn invalid(detail: String) -> ReduceError {
    ReduceError::Invalid { detail }
}

impl Request<'_> {
    fn check_buffers(&self) -> Result<(), ReduceError> {
        for (what, buffers) in [("input", self.input), ("output", self.output)] {
            for buffer in buffers {
                let fits =
                    buffer.count.checked_mul(self.dtype.size()).is_some_and(|b| b <= isize::MAX as usize);
                if !fits || (buffer.ptr.is_null() && buffer.count > 0) {
                    return Err(invalid(format!(
                        "the {what} of {} elements at {:?} is not a valid buffer",
                        buffer.count, buffer.ptr
                    )));
                }
                if buffer.count > 0 && !(buffer.ptr as usize).is_multiple_of(self.dtype.align()) {
                    return Err(invalid(format!(
                        "the {what} at {:?} is not aligned for {}; copy it to aligned memory first",
                        buffer.ptr, self.dtype
                    )));
                }
            }
        }
        Ok(())
    }

    fn one(&self, what: &str, buffers: &[RawBuf]) -> Result<RawBuf, ReduceError> {
        match buffers {
            [one] => Ok(*one),
            _ => Err(invalid(format!("this operation takes one {what} buffer, not {}", buffers.len()))),
        }
    }

    fn equal(&self, input: RawBuf, output: RawBuf) -> Result<usize, ReduceError> {
        if input.count != output.count {
            return Err(invalid(format!(
                "input and output must have the same number of elements, not {} and {}",
                input.count, output.count
            )));
        }
        Ok(input.count)
    }

    /// One buffer per rank, from one contiguous buffer or from N.
    fn blocks(&self, what: &str, buffers: &[RawBuf], size: u32) -> Result<Vec<RawBuf>, ReduceError> {
        let n = size as usize;
        if buffers.len() == n && n > 1 {
            return Ok(buffers.to_vec());
        }
        let whole = self.one(what, buffers)?;
        if !whole.count.is_multiple_of(n) {
            return Err(invalid(format!(
                "the {what} of {} elements does not divide into {n} equal blocks; pass {n} buffers instead",
                whole.count
            )));
        }
        let each = whole.count / n;
        let bytes = each * self.dtype.size();
        // wrapping_add: a null pointer of an empty buffer stays as it is.
        Ok((0..n).map(|i| RawBuf { ptr: whole.ptr.wrapping_add(i * bytes), count: each }).collect())
    }

    fn root(&self, root: u32, size: u32) -> Result<u32, ReduceError> {
        if root < size {
            Ok(root)
        } else {
            Err(invalid(format!("root {root} is out of range for a group of {size}")))
        }
    }

    /// Checks the request and chooses how to carry it out.
    pub(crate) fn plan(&self, shape: &Shape) -> Result<Plan, ReduceError> {
        self.check_buffers()?;
        let Shape { rank: me, size, arena, .. } = *shape;
        let dsize = self.dtype.size();
        let n = size as usize;
        let others = || (0..size).filter(move |&r| r != me);
        let describe = |op: OpKind, redop: Option<ReduceOp>, root: Option<u32>, count: usize| Descriptor {
            op: op as u8,
            dtype: self.dtype as u8,
            redop: redop.map_or(NO_REDOP, ReduceOp::code),
            root: root.unwrap_or(NO_ROOT),
            count: count as u64,
            division: 0,
        };
        let block = |peer: u32, buf: RawBuf| Block { peer, ptr: buf.ptr, len: buf.count * dsize };
        let (descriptor, body) = match self.operation {
            Operation::AllReduce(op) => {
                let (input, output) = (self.one("input", self.input)?, self.one("output", self.output)?);
                let count = self.equal(input, output)?;
                (
                    describe(OpKind::AllReduce, Some(op), None, count),
                    self.all_reduce(shape, op, input, output)?,
                )
            }
            Operation::AllReduceLeaves { op, leaves: number } => {
                let op = match op {
                    ReduceOp::Sum => op,
                    ReduceOp::Avg => ReduceOp::AvgOf(number),
                    _ => {
                        return Err(invalid(format!(
                            "a reduction over leaves supports only sum and average, not {op}"
                        )));
                    }
                };
                if number == 0 {
                    return Err(invalid("the number of leaves must be at least one".into()));
                }
                if !shape.options.deterministic {
                    return Err(ReduceError::Unsupported {
                        detail: "a reduction over leaves requires a deterministic group, but \
                             FIREFLY_REDUCE_DETERMINISTIC=0 is set"
                            .into(),
                    });
                }
                let leaves = Leaves { number, ranks: size };
                let (wanted, got) = (leaves.subtrees(me).len(), self.input.len());
                if wanted != got {
                    let Range { start, end } = leaves.of(me);
                    return Err(invalid(format!(
                        "rank {me} of {size} owns leaves {start}..{end} of {number}, which \
                         form {wanted} whole subtrees, but it passed {got} partial results"
                    )));
                }
                if partial(self.dtype) != self.dtype && number != size {
                    return Err(ReduceError::Unsupported {
                        detail: format!(
                            "partial results of {} must be {}: convert them to avoid rounding \
                             twice",
                            self.dtype,
                            partial(self.dtype)
                        ),
                    });
                }
                let output = self.one("output", self.output)?;
                for input in self.input {
                    self.equal(*input, output)?;
                }
                let descriptor = describe(OpKind::AllReduceLeaves, Some(op), Some(number), output.count);
                let body = if leaves.is_tree_of_ranks() {
                    self.all_reduce(shape, op, self.input[0], output)?
                } else {
                    op.check(self.dtype)?;
                    let inputs: Vec<*const u8> = self.input.iter().map(|buf| buf.ptr.cast_const()).collect();
                    let (stage, everyone) = (Stage::whole(self.dtype, op, n), shape.everyone.clone());
                    let reduce =
                        WireReduce::of_leaves(stage, leaves, everyone, &inputs, output.ptr, output.count);
                    between(Between::Reduce(reduce))
                };
                (descriptor, body)
            }
            Operation::Reduce { op, root } => {
                op.check(self.dtype)?;
                let root = self.root(root, size)?;
                let input = self.one("input", self.input)?;
                let output =
                    if me == root { self.one("output", self.output)?.ptr } else { std::ptr::null_mut() };
                if me == root {
                    self.equal(input, self.output[0])?;
                }
                let count = input.count;
                let descriptor = describe(OpKind::Reduce, Some(op), Some(root), count);
                let body = if arena {
                    Body::Arena(ArenaOp::new(
                        Mode::Reduce { root: root as usize },
                        self.dtype,
                        op,
                        count,
                        Places::One(input.ptr.cast_const()),
                        Places::One(output),
                    ))
                } else {
                    let way = Way::Reduce { root };
                    if shape.reduces_in_levels {
                        two_levels(self.task(shape, way, op, input, RawBuf { ptr: output, count }))
                    } else {
                        let part = self.part(shape, op, input.ptr, output, count);
                        between(Between::reduce(part, self.algorithm(shape, way, count), root, me))
                    }
                };
                (descriptor, body)
            }
            Operation::ReduceScatter(op) => {
                op.check(self.dtype)?;
                let blocks = self.blocks("input", self.input, size)?;
                let output = self.one("output", self.output)?;
                self.equal(blocks[me as usize], output)?;
                let sizes = blocks.iter().map(|b| b.count);
                let descriptor = Descriptor {
                    division: division(sizes.clone()),
                    ..describe(OpKind::ReduceScatter, Some(op), None, sizes.sum())
                };
                let even = descriptor.division == 0;
                let body = if arena && even {
                    Body::Arena(ArenaOp::new(
                        Mode::ReduceScatter,
                        self.dtype,
                        op,
                        output.count,
                        Places::Each(blocks.iter().map(|b| b.ptr.cast_const()).collect()),
                        Places::One(output.ptr),
                    ))
                } else if shape.reduces_in_levels && even && output.count * dsize >= LEVELS_BLOCK_BYTES {
                    let task = self.task(shape, Way::ReduceScatter, op, output, output);
                    two_levels(Task { inputs: blocks.iter().map(|b| b.ptr.cast_const()).collect(), ..task })
                } else {
                    let slices = (0..n)
                        .map(|r| Slice {
                            input: blocks[r].ptr,
                            output: if r == me as usize { output.ptr } else { std::ptr::null_mut() },
                            count: blocks[r].count,
                        })
                        .collect();
                    let (stage, everyone) = (Stage::whole(self.dtype, op, n), shape.everyone.clone());
                    let reduce = WireReduce::new(stage, op.factor(), everyone, 0, slices, Wanted::ByOwner);
                    between(Between::Reduce(reduce))
                };
                (descriptor, body)
            }
            Operation::Broadcast { root } => {
                let root = self.root(root, size)?;
                let (input, output) = if me == root {
                    let input = self.one("input", self.input)?;
                    let output = self.output.first().copied().unwrap_or(input);
                    self.equal(input, output)?;
                    (input, output)
                } else {
                    let output = self.one("output", self.output)?;
                    (output, output)
                };
                let count = output.count;
                let descriptor = describe(OpKind::Broadcast, None, Some(root), count);
                let own = (me == root).then(|| own_block(input, output, dsize));
                let body = if arena {
                    let mut op = ArenaOp::new(
                        Mode::Broadcast { root: root as usize },
                        self.dtype,
                        ReduceOp::Sum,
                        count,
                        Places::One(input.ptr.cast_const()),
                        Places::One(output.ptr),
                    );
                    op.own = own;
                    Body::Arena(op)
                } else {
                    let way = Way::Broadcast { root };
                    if shape.mixed {
                        two_levels(Task { own, ..self.task(shape, way, ReduceOp::Sum, input, output) })
                    } else {
                        let part = self.part(shape, ReduceOp::Sum, input.ptr, output.ptr, count);
                        between(Between::broadcast(part, self.algorithm(shape, way, count), root, me))
                    }
                };
                (descriptor, body)
            }
            Operation::AllGather => {
                let input = self.one("input", self.input)?;
                let blocks = self.blocks("output", self.output, size)?;
                self.equal(input, blocks[me as usize])?;
                let sizes = blocks.iter().map(|b| b.count);
                let descriptor = Descriptor {
                    division: division(sizes.clone()),
                    ..describe(OpKind::AllGather, None, None, sizes.sum())
                };
                let even = descriptor.division == 0;
                let body = if arena && even {
                    Body::Arena(ArenaOp::new(
                        Mode::AllGather,
                        self.dtype,
                        ReduceOp::Sum,
                        input.count,
                        Places::One(input.ptr.cast_const()),
                        Places::Each(blocks.iter().map(|b| b.ptr).collect()),
                    ))
                } else if shape.mixed && even && input.count * dsize >= LEVELS_BLOCK_BYTES {
                    let own = Some(own_block(input, blocks[me as usize], dsize));
                    let task = self.task(shape, Way::AllGather, ReduceOp::Sum, input, input);
                    two_levels(Task { own, outputs: blocks.iter().map(|b| b.ptr).collect(), ..task })
                } else {
                    exchange(
                        others().map(|r| block(r, input)).collect(),
                        others().map(|r| block(r, blocks[r as usize])).collect(),
                        Some(own_block(input, blocks[me as usize], dsize)),
                    )
                };
                (descriptor, body)
            }
            Operation::AllToAll => {
                let input = self.blocks("input", self.input, size)?;
                let output = self.blocks("output", self.output, size)?;
                let (mine_in, mine_out) = (input[me as usize], output[me as usize]);
                if mine_in.count != mine_out.count {
                    return Err(invalid(format!(
                        "this all-to-all sends {} elements from rank {me} to itself, but expects {}; correct the split \
                         sizes",
                        mine_in.count, mine_out.count
                    )));
                }
                let descriptor = describe(OpKind::AllToAll, None, None, 0);
                let body = if arena {
                    let pairs = input.iter().zip(&output).map(|(input, output)| Pair {
                        input: input.ptr,
                        input_bytes: input.count * dsize,
                        output: output.ptr,
                        output_bytes: output.count * dsize,
                    });
                    Body::Arena(ArenaOp::all_to_all(pairs.collect(), me as usize))
                } else {
                    exchange(
                        others().map(|r| block(r, input[r as usize])).collect(),
                        others().map(|r| block(r, output[r as usize])).collect(),
                        Some(own_block(mine_in, mine_out, dsize)),
                    )
                };
                (descriptor, body)
            }
            Operation::Gather { root } => {
                let root = self.root(root, size)?;
                let input = self.one("input", self.input)?;
                let descriptor = describe(OpKind::Gather, None, Some(root), input.count);
                let body = if me == root {
                    let blocks = self.blocks("output", self.output, size)?;
                    for blk in &blocks {
                        self.equal(input, *blk)?;
                    }
                    exchange(
                        Vec::new(),
                        others().map(|r| block(r, blocks[r as usize])).collect(),
                        Some(own_block(input, blocks[me as usize], dsize)),
                    )
                } else {
                    exchange(vec![block(root, input)], Vec::new(), None)
                };
                (descriptor, body)
            }
            Operation::Scatter { root } => {
                let root = self.root(root, size)?;
                let output = self.one("output", self.output)?;
                let descriptor = describe(OpKind::Scatter, None, Some(root), output.count);
                let body = if me == root {
                    let blocks = self.blocks("input", self.input, size)?;
                    for blk in &blocks {
                        self.equal(*blk, output)?;
                    }
                    exchange(
                        others().map(|r| block(r, blocks[r as usize])).collect(),
                        Vec::new(),
                        Some(own_block(blocks[me as usize], output, dsize)),
                    )
                } else {
                    exchange(Vec::new(), vec![block(root, output)], None)
                };
                (descriptor, body)
            }
            Operation::Barrier => {
                let descriptor = Descriptor { dtype: 0, ..describe(OpKind::Barrier, None, None, 0) };
                let body = if arena {
                    Body::Arena(ArenaOp::barrier())
                } else if shape.mixed {
                    let nothing = RawBuf { ptr: std::ptr::null_mut(), count: 0 };
                    two_levels(self.task(shape, Way::Barrier, ReduceOp::Sum, nothing, nothing))
                } else {
                    between(Between::barrier(shape.everyone.clone(), 0))
                };
                (descriptor, body)
            }
            Operation::Send { peer, tag } => {
                let input = self.one("input", self.input)?;
                let peer = self.peer(peer, shape)?;
                return Ok(Plan::Send {
                    peer,
                    tag,
                    ptr: input.ptr,
                    len: input.count * dsize,
                    dtype: self.dtype,
                });
            }
            Operation::Recv { peer, tag } => {
                let output = self.one("output", self.output)?;
                let peer = Some(self.peer(peer, shape)?);
                return Ok(Plan::Recv {
                    peer,
                    tag,
                    ptr: output.ptr,
                    len: output.count * dsize,
                    dtype: self.dtype,
                });
            }
            Operation::RecvAny { tag } => {
                let output = self.one("output", self.output)?;
                return Ok(Plan::Recv {
                    peer: None,
                    tag,
                    ptr: output.ptr,
                    len: output.count * dsize,
                    dtype: self.dtype,
                });
            }
        };
        Ok(Plan::Collective { descriptor, body })
    }

    /// As [`Request::plan`], for memory of a device. Takes what goes piece by piece: reductions, broadcasts and all-gathers
    /// of equal blocks.
    pub(crate) fn plan_on_device(
        &self,
        shape: &Shape,
        device: Arc<dyn Device>,
        layout: u16,
    ) -> Result<Plan, ReduceError> {
        self.check_buffers()?;
        let (me, size) = (shape.rank as usize, shape.size);
        let equal_blocks = |blocks: &[RawBuf]| {
            if division(blocks.iter().map(|b| b.count)) == 0 {
                return Ok(());
            }
            let detail = "unequal blocks are not supported for device tensors; copy them to the host".into();
            Err(ReduceError::Unsupported { detail })
        };
        let pointers = |blocks: &[RawBuf]| blocks.iter().map(|b| b.ptr).collect::<Vec<_>>();
        let (kind, way, op, inputs, outputs, count, whole) = match self.operation {
            Operation::AllReduce(op) | Operation::Reduce { op, .. } => {
                op.check(self.dtype)?;
                let input = self.one("input", self.input)?;
                let (kind, way) = match self.operation {
                    Operation::Reduce { root, .. } => {
                        (OpKind::Reduce, Way::Reduce { root: self.root(root, size)? })
                    }
                    _ => (OpKind::AllReduce, Way::AllReduce),
                };
                let gets = !matches!(way, Way::Reduce { root } if root != shape.rank);
                let output = if gets { self.one("output", self.output)? } else { input };
                let count = self.equal(input, output)?;
                (kind, way, op, vec![input.ptr], vec![output.ptr], count, count)
            }
            Operation::ReduceScatter(op) => {
                op.check(self.dtype)?;
                let blocks = self.blocks("input", self.input, size)?;
                let output = self.one("output", self.output)?;
                let count = self.equal(blocks[me], output)?;
                equal_blocks(&blocks)?;
                let (inputs, outputs) = (pointers(&blocks), vec![output.ptr]);
                (OpKind::ReduceScatter, Way::ReduceScatter, op, inputs, outputs, count, count * blocks.len())
            }
            Operation::Broadcast { root } => {
                let way = Way::Broadcast { root: self.root(root, size)? };
                let input = if root == shape.rank {
                    self.one("input", self.input)?
                } else {
                    self.one("output", self.output)?
                };
                let output = self.output.first().copied().unwrap_or(input);
                let count = self.equal(input, output)?;
                (OpKind::Broadcast, way, ReduceOp::Sum, vec![input.ptr], vec![output.ptr], count, count)
            }
            Operation::AllGather => {
                let input = self.one("input", self.input)?;
                let blocks = self.blocks("output", self.output, size)?;
                let count = self.equal(input, blocks[me])?;
                equal_blocks(&blocks)?;
                let (inputs, outputs) = (vec![input.ptr], pointers(&blocks));
                (
                    OpKind::AllGather,
                    Way::AllGather,
                    ReduceOp::Sum,
                    inputs,
                    outputs,
                    count,
                    count * blocks.len(),
                )
            }
            _ => {
                let detail =
                    "this operation does not support device tensors; copy its data to the host".into();
                return Err(ReduceError::Unsupported { detail });
            }
        };
        let sums =
            if way.reduces() && shape.mixed { *lock(&shape.device_sums) } else { DeviceSums::Canonical };
        let canonical = way.reduces() && sums == DeviceSums::Canonical;
        let in_nodes = shape.arena || if canonical { shape.reduces_in_levels } else { shape.mixed };
        let placement = if in_nodes { &shape.placement } else { &shape.flat };
        let many_nodes = placement.nodes().len() > MAX_NODES_WITH_DIRECT_BLOCKS;
        let algorithm = match way {
            Way::ReduceScatter if many_nodes => Algorithm::Direct,
            Way::AllGather if many_nodes => Algorithm::Tree,
            _ => self.algorithm(shape, way, count),
        };
        let root = match way {
            Way::Reduce { root } | Way::Broadcast { root } => root,
            _ => NO_ROOT,
        };
        let slot_bytes = shape.slot_bytes(DEVICE_SLOT_BYTES);
        let descriptor = Descriptor {
            op: kind as u8 | ON_DEVICES,
            dtype: self.dtype as u8,
            redop: if way.reduces() { op.code() } else { NO_REDOP },
            root,
            count: whole as u64,
            // Ranks with other slots cut other pieces, so they must not match.
            division: sums as u32
                | u32::from(slot_bytes != DEVICE_SLOT_BYTES) << 7
                | (DEVICE_SLOTS as u32) << 8
                | u32::from(layout) << LAYOUT_SHIFT,
        };
        let task = Task {
            way,
            dtype: self.dtype,
            op,
            algorithm,
            rank: shape.rank,
            placement: placement.clone(),
            inputs: inputs.into_iter().map(|ptr| ptr.cast_const()).collect(),
            outputs,
            own: None,
            count,
        };
        Ok(Plan::Collective {
            descriptor,
            body: Body::Device(Box::new(DeviceOp::new(task, device, sums, slot_bytes))),
        })
    }

    /// An all-reduce among all ranks, by whichever way suits it.
    fn all_reduce(
        &self,
        shape: &Shape,
        op: ReduceOp,
        input: RawBuf,
        output: RawBuf,
    ) -> Result<Body, ReduceError> {
        op.check(self.dtype)?;
        let (count, bytes) = (input.count, input.count * self.dtype.size());
        if shape.arena {
            return Ok(Body::Arena(ArenaOp::new(
                Mode::all_reduce(bytes, shape.size as usize),
                self.dtype,
                op,
                count,
                Places::One(input.ptr.cast_const()),
                Places::One(output.ptr),
            )));
        }
        let task = self.task(shape, Way::AllReduce, op, input, output);
        let part = self.part(shape, op, input.ptr, output.ptr, count);
        // These keep the links, and all ranks, busy only if several pieces of the message are at it.
        let one_by_one = matches!(task.algorithm, Algorithm::Doubling | Algorithm::Halving | Algorithm::Fold);
        let in_pieces = one_by_one && shape.apart && part.inner.is_some() && bytes > levels::PIECE_BYTES;
        if shape.reduces_in_levels || in_pieces {
            return Ok(two_levels(task));
        }
        Ok(between(Between::all_reduce(part, task.algorithm, shape.rank)))
    }

    /// The whole of an operation among all ranks.
    fn part(&self, shape: &Shape, op: ReduceOp, input: *mut u8, output: *mut u8, count: usize) -> Part {
        // Partial results travel only where they are no larger than elements, and factors are not theirs.
        let travel = partial(self.dtype) == self.dtype && !matches!(op, ReduceOp::PremulSum(_));
        Part {
            last: Stage::whole(self.dtype, op, shape.size as usize),
            inner: travel.then(|| Stage::inner(self.dtype, op)),
            factor: op.factor(),
            members: shape.everyone.clone(),
            base: 0,
            input,
            output,
            count,
            placement: shape.placement.clone(),
        }
    }

    fn task(&self, shape: &Shape, way: Way, op: ReduceOp, input: RawBuf, output: RawBuf) -> Task {
        Task {
            way,
            dtype: self.dtype,
            op,
            algorithm: self.algorithm(shape, way, input.count),
            rank: shape.rank,
            placement: shape.placement.clone(),
            inputs: vec![input.ptr.cast_const()],
            outputs: vec![output.ptr],
            own: None,
            count: input.count,
        }
    }

    fn algorithm(&self, shape: &Shape, way: Way, count: usize) -> Algorithm {
        let collective = match way {
            Way::AllReduce => Collective::AllReduce,
            Way::Reduce { .. } => Collective::Reduce,
            Way::Broadcast { .. } => Collective::Broadcast,
            // Every rank is a root at the same time: nobody has time for another's message.
            Way::ReduceScatter => return Algorithm::Gather,
            Way::AllGather | Way::Barrier => return Algorithm::Direct,
        };
        let (bytes, nodes) = (count * self.dtype.size(), shape.placement.nodes().len());
        shape.options.cutoffs.choose(collective, bytes, nodes, shape.options.deterministic)
    }

    fn peer(&self, peer: u32, shape: &Shape) -> Result<u32, ReduceError> {
        if peer >= shape.size {
            return Err(invalid(format!("peer {peer} is out of range for a group of {}", shape.size)));
        }
        Ok(peer)
    }
}

fn own_block(from: RawBuf, to: RawBuf, dsize: usize) -> OwnBlock {
    OwnBlock { from: from.ptr, to: to.ptr, len: from.count * dsize }
}

fn exchange(sends: Vec<Block>, recvs: Vec<Block>, own: Option<OwnBlock>) -> Body {
    between(Between::Exchange(Exchange::new(sends, recvs, own)))
}

fn between(op: Between) -> Body {
    Body::Between(Box::new(op))
}

fn two_levels(task: Task) -> Body {
    Body::Levels(Box::new(TwoLevels::new(task)))
}
