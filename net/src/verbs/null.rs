//! Null verbs: a stand-in for libibverbs, on which tests run the real RDMA code of RPC in one process.
//!
//! A request takes effect while it is posted. Keys, bounds, access rights, posted receives and the negotiated number of
//! READs are checked as an adapter checks them. Memory windows and lists of several pieces are missing.
//!
//! The functions of [`API`] have the safety contracts of their namesakes in libibverbs.

use super::Device;
use super::ffi::*;
use crate::fabric::{Fabric, NetOptions, Transport};
use std::collections::{BTreeMap, VecDeque};
use std::ffi::{CString, c_char, c_int, c_uint, c_void};
use std::mem::MaybeUninit;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::ptr::null_mut;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A loopback address that RPC treats as another machine in tests, so that `transport = "auto"` tries RDMA.
pub(crate) const REMOTE_HOST: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 77);

const MAX_INLINE_BYTES: usize = 256;
/// Values of `ibv_wc_status`.
const LOCAL_LENGTH: c_uint = 1;
const LOCAL_PROTECTION: c_uint = 4;
const FLUSHED: c_uint = 5;
const REMOTE_ACCESS: c_uint = 10;
const NO_ANSWER: c_uint = 12;
const RECEIVER_NOT_READY: c_uint = 13;

/// A port's address, and the switch that it is connected to. Packets between different switches are lost.
#[derive(Clone, Copy)]
pub(crate) struct NullPort {
    pub(crate) address: Ipv4Addr,
    pub(crate) switch: u8,
}

/// The behaviour of an adapter, which a test may change at any time.
#[derive(Clone, Copy, Default)]
pub(crate) struct Settings {
    /// Its READs and WRITEs move no bytes, so that large transfers touch no memory.
    pub(crate) skip_payloads: bool,
    /// Its READs stay in flight.
    pub(crate) hold_reads: bool,
    /// The limit of registered bytes, like `ulimit -l`.
    pub(crate) max_locked_bytes: Option<usize>,
    /// Its requests with larger packets fail, as after the last retransmission.
    pub(crate) max_packet_bytes: Option<u32>,
    /// It refuses reliable connections, as EFA does.
    pub(crate) lacks_rc: bool,
    /// Its ports are down when it is opened.
    pub(crate) is_down: bool,
    /// With any, its ports are InfiniBand. Packets between different partitions are lost.
    pub(crate) partition_keys: &'static [u16],
}

/// A handle on an adapter, which exists until the process ends.
#[derive(Clone, Copy)]
pub(crate) struct Adapter(usize);

impl Adapter {
    /// An adapter with `ports` ports on one switch and one network.
    pub(crate) fn new(ports: u8) -> Adapter {
        let port = |host| NullPort { address: Ipv4Addr::new(192, 0, 2, host), switch: 0 };
        Adapter::with_ports((1..=ports).map(port).collect())
    }

    pub(crate) fn with_ports(ports: Vec<NullPort>) -> Adapter {
        let mut network = network();
        let index = network.adapters.len();
        let name = CString::new(format!("null{index}")).unwrap();
        network.adapters.push(AdapterState { name, ports, settings: Settings::default() });
        Adapter(index)
    }

    pub(crate) fn configure(self, settings: Settings) {
        let mut network = network();
        network.adapters[self.0].settings = settings;
        for number in network.queue_pairs.keys().copied().collect::<Vec<_>>() {
            network.progress(number);
        }
    }

    /// Opens it. The device's counters have the posts and registrations.
    pub(crate) fn open(self) -> Arc<Device> {
        Device::open_in(&API, &format!("null{}", self.0), false).unwrap()
    }

    /// A fabric of all its ports. It requires RDMA, so that servers on the loopback address are reached by it.
    pub(crate) fn fabric(self) -> Fabric {
        Fabric::of_device(&self.open(), NetOptions { transport: Transport::Rdma, ..NetOptions::default() })
    }

    /// The bytes that are registered now.
    pub(crate) fn locked_bytes(self) -> usize {
        network().locked_bytes(self.0)
    }
}

struct AdapterState {
    name: CString,
    ports: Vec<NullPort>,
    settings: Settings,
}

struct MemoryRegion {
    adapter: usize,
    /// The address of its protection domain.
    domain: usize,
    address: u64,
    len: u64,
    access: c_int,
}

struct CompletionQueue {
    entries: VecDeque<ibv_wc>,
    is_armed: bool,
    /// An eventfd, which outlives the queue.
    channel: c_int,
}

struct Work {
    id: u64,
    opcode: c_uint,
    is_signaled: bool,
    local: ibv_sge,
    inline: Option<[u8; MAX_INLINE_BYTES]>,
    remote: ibv_sge,
    immediate: u32,
    /// Set when it has been executed.
    status: Option<c_uint>,
}

#[derive(Default)]
struct QueuePair {
    adapter: usize,
    domain: usize,
    completions: usize,
    switch: u8,
    peer: u32,
    partition: Option<u16>,
    max_reads: usize,
    max_sends: usize,
    sends: VecDeque<Work>,
    receives: VecDeque<(u64, ibv_sge)>,
    has_failed: bool,
}

struct Network {
    adapters: Vec<AdapterState>,
    regions: BTreeMap<u32, MemoryRegion>,
    /// By the address of the `ibv_cq`.
    completion_queues: BTreeMap<usize, CompletionQueue>,
    queue_pairs: BTreeMap<u32, QueuePair>,
    /// The last key or queue pair number. Numbers 0 and 1 are reserved.
    last_number: u32,
}

/// Locks without `firefly_types::lock`, which would count the adapter's work as a cost of the code under test.
fn network() -> MutexGuard<'static, Network> {
    static NETWORK: Mutex<Network> = Mutex::new(Network {
        adapters: Vec::new(),
        regions: BTreeMap::new(),
        completion_queues: BTreeMap::new(),
        queue_pairs: BTreeMap::new(),
        last_number: 1,
    });
    NETWORK.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Network {
    fn next_number(&mut self) -> u32 {
        self.last_number += 1;
        self.last_number
    }

    fn queue_pair(&mut self, number: u32) -> &mut QueuePair {
        self.queue_pairs.get_mut(&number).expect("the queue pair exists")
    }

    fn locked_bytes(&self, adapter: usize) -> usize {
        self.regions.values().filter(|r| r.adapter == adapter).map(|r| r.len as usize).sum()
    }

    fn permits(&self, domain: usize, range: ibv_sge, access: c_int) -> bool {
        self.regions.get(&range.lkey).is_some_and(|region| {
            let end = range.addr.saturating_add(range.length.into());
            let is_inside = region.address <= range.addr && end <= region.address + region.len;
            region.domain == domain && region.access & access == access && is_inside
        })
    }

    fn complete(&mut self, number: u32, completion: ibv_wc) {
        let address = self.queue_pair(number).completions;
        let queue = self.completion_queues.get_mut(&address).expect("it outlives its queue pairs");
        queue.entries.push_back(ibv_wc { qp_num: number, ..completion });
        if std::mem::take(&mut queue.is_armed) {
            // SAFETY: the channel outlives its completion queue.
            let channel = unsafe { BorrowedFd::borrow_raw(queue.channel) };
            rustix::io::write(channel, &1u64.to_ne_bytes()).unwrap();
        }
    }

    /// Executes a send queue. As on a reliable connection, later requests pass a READ in flight, unless the next READ
    /// would exceed the negotiated number. Completions keep the order of the requests.
    fn progress(&mut self, number: u32) {
        let queue = self.queue_pair(number);
        let (mut sends, adapter, max_reads) =
            (std::mem::take(&mut queue.sends), queue.adapter, queue.max_reads);
        let mut reads = 0;
        for work in sends.iter_mut().filter(|work| work.status.is_none()) {
            if work.opcode == IBV_WR_RDMA_READ && self.adapters[adapter].settings.hold_reads {
                reads += 1;
                if reads > max_reads {
                    break;
                }
                continue;
            }
            work.status = self.execute(number, work);
            self.queue_pair(number).has_failed |= work.status.is_some_and(|status| status != IBV_WC_SUCCESS);
        }
        while let Some(&Work { id, is_signaled, status: Some(status), .. }) = sends.front() {
            if is_signaled || status != IBV_WC_SUCCESS {
                self.complete(number, ibv_wc { wr_id: id, status, ..ibv_wc::default() });
            }
            sends.pop_front();
        }
        self.queue_pair(number).sends = sends;
    }

    /// Returns the status, or nothing if the packets are lost.
    fn execute(&mut self, number: u32, work: &Work) -> Option<c_uint> {
        let &mut QueuePair { adapter, domain, switch, partition, peer, has_failed, .. } =
            self.queue_pair(number);
        if has_failed {
            return Some(FLUSHED);
        }
        if work.inline.is_none() && !self.permits(domain, work.local, IBV_ACCESS_LOCAL_WRITE) {
            return Some(LOCAL_PROTECTION);
        }
        let Some(target) = self.queue_pairs.get_mut(&peer).filter(|target| target.peer == number) else {
            return Some(NO_ANSWER);
        };
        if (target.switch, target.partition) != (switch, partition) {
            return None;
        }
        if self.adapters[adapter]
            .settings
            .max_packet_bytes
            .is_some_and(|max| work.local.length.min(4096) > max)
        {
            return Some(NO_ANSWER);
        }
        let target_domain = target.domain;
        let local = work.inline.as_ref().map_or(work.local.addr, |bytes| bytes.as_ptr() as u64);
        let copy = |from: u64, to: u64| {
            // SAFETY: each range is inline data or inside a registered region, which stays mapped while the network is
            // locked. The owners of posted memory leave it alone until the completion.
            unsafe { std::ptr::copy(from as *const u8, to as *mut u8, work.local.length as usize) }
        };
        if work.opcode == IBV_WR_SEND {
            let Some((id, buffer)) = target.receives.pop_front() else { return Some(RECEIVER_NOT_READY) };
            if buffer.length < work.local.length
                || !self.permits(target_domain, buffer, IBV_ACCESS_LOCAL_WRITE)
            {
                return Some(LOCAL_LENGTH);
            }
            copy(local, buffer.addr);
            let byte_len = work.local.length;
            self.complete(peer, ibv_wc { wr_id: id, opcode: IBV_WC_RECV, byte_len, ..ibv_wc::default() });
            return Some(IBV_WC_SUCCESS);
        }
        let (access, from, to) = match work.opcode {
            IBV_WR_RDMA_READ => (IBV_ACCESS_REMOTE_READ, work.remote.addr, local),
            _ => (IBV_ACCESS_REMOTE_WRITE, local, work.remote.addr),
        };
        if !self.permits(target_domain, work.remote, access) {
            return Some(REMOTE_ACCESS);
        }
        if !self.adapters[adapter].settings.skip_payloads {
            copy(from, to);
        }
        if work.opcode == IBV_WR_RDMA_WRITE_WITH_IMM {
            let Some((wr_id, _)) = self.queue_pair(peer).receives.pop_front() else {
                return Some(RECEIVER_NOT_READY);
            };
            let (opcode, wc_flags) = (IBV_WC_RECV_RDMA_WITH_IMM, IBV_WC_WITH_IMM);
            let (byte_len, imm_data) = (work.local.length, work.immediate);
            self.complete(peer, ibv_wc { wr_id, opcode, wc_flags, byte_len, imm_data, ..ibv_wc::default() });
        }
        Some(IBV_WC_SUCCESS)
    }
}

/// An open adapter. Its address also serves as its only protection domain.
#[repr(C)]
struct Context {
    raw: ibv_context,
    adapter: usize,
    events: OwnedFd,
}

#[repr(C)]
struct Channel {
    raw: ibv_comp_channel,
    events: OwnedFd,
}

fn eventfd() -> OwnedFd {
    rustix::event::eventfd(0, rustix::event::EventfdFlags::CLOEXEC).unwrap()
}

fn create<T, Raw>(object: T) -> *mut Raw {
    Box::into_raw(Box::new(object)).cast()
}

/// # Safety
/// [`create`] has made `object` from a `T`, and it is not used again.
unsafe extern "C" fn destroy<T, Raw>(object: *mut Raw) -> c_int {
    // SAFETY: the caller's promise.
    drop(unsafe { Box::from_raw(object.cast::<T>()) });
    0
}

/// # Safety
/// `context` is an open context or its protection domain.
unsafe fn adapter_of<Raw>(context: *mut Raw) -> usize {
    // SAFETY: both are the address of a `Context`.
    unsafe { (*context.cast::<Context>()).adapter }
}

static API: Api = Api {
    ibv_fork_init: fork_init,
    ibv_get_device_list: get_device_list,
    ibv_free_device_list: free_device_list,
    ibv_get_device_name: get_device_name,
    ibv_open_device: open_device,
    ibv_close_device: destroy::<Context, _>,
    ibv_query_device: query_device,
    ibv_get_async_event: get_async_event,
    ibv_ack_async_event: ack_async_event,
    ibv_query_port: query_port,
    ibv_query_gid: query_gid,
    ibv_query_pkey: query_pkey,
    ibv_alloc_pd: alloc_pd,
    ibv_dealloc_pd: dealloc_pd,
    ibv_reg_mr: reg_mr,
    ibv_reg_mr_iova2: None,
    ibv_dereg_mr: dereg_mr,
    ibv_create_comp_channel: create_comp_channel,
    ibv_destroy_comp_channel: destroy::<Channel, _>,
    ibv_create_cq: create_cq,
    ibv_destroy_cq: destroy_cq,
    ibv_get_cq_event: get_cq_event,
    ibv_ack_cq_events: ack_cq_events,
    ibv_create_qp: create_qp,
    ibv_modify_qp: modify_qp,
    ibv_destroy_qp: destroy_qp,
};

extern "C" fn fork_init() -> c_int {
    0
}

/// An `ibv_device` is opaque, so its address is just the adapter's index.
unsafe extern "C" fn get_device_list(count: *mut c_int) -> *mut *mut ibv_device {
    let adapters = network().adapters.len();
    // SAFETY: `count` is an out parameter. The list has space for its entries and a terminating null pointer.
    unsafe {
        let list = libc::calloc(adapters + 1, size_of::<usize>()).cast::<*mut ibv_device>();
        for index in 0..adapters {
            *list.add(index) = std::ptr::without_provenance_mut(index);
        }
        *count = adapters as c_int;
        list
    }
}

unsafe extern "C" fn free_device_list(list: *mut *mut ibv_device) {
    // SAFETY: `get_device_list` has allocated it.
    unsafe { libc::free(list.cast()) }
}

extern "C" fn get_device_name(device: *mut ibv_device) -> *const c_char {
    network().adapters[device.addr()].name.as_ptr()
}

extern "C" fn open_device(device: *mut ibv_device) -> *mut ibv_context {
    let mut raw = MaybeUninit::<ibv_context>::zeroed();
    // SAFETY: zero is valid for all fields except these four function pointers.
    let mut raw = unsafe {
        let ops = &raw mut (*raw.as_mut_ptr()).ops;
        (&raw mut (*ops).poll_cq).write(poll_cq);
        (&raw mut (*ops).req_notify_cq).write(req_notify_cq);
        (&raw mut (*ops).post_send).write(post_send);
        (&raw mut (*ops).post_recv).write(post_recv);
        raw.assume_init()
    };
    let events = eventfd();
    (raw.cmd_fd, raw.async_fd) = (events.as_raw_fd(), events.as_raw_fd());
    create(Context { raw, adapter: device.addr(), events })
}

unsafe extern "C" fn query_device(context: *mut ibv_context, attr: *mut ibv_device_attr) -> c_int {
    // SAFETY: an open context, and an out parameter that the caller has zeroed.
    let (adapter, attr) = unsafe { (adapter_of(context), &mut *attr) };
    (attr.max_qp_wr, attr.max_cqe, attr.max_sge) = (1 << 14, 1 << 16, 1);
    (attr.max_qp_rd_atom, attr.max_qp_init_rd_atom) = (16, 16);
    attr.phys_port_cnt = network().adapters[adapter].ports.len() as u8;
    0
}

extern "C" fn get_async_event(_: *mut ibv_context, _: *mut ibv_async_event) -> c_int {
    -1
}

extern "C" fn ack_async_event(_: *mut ibv_async_event) {}

unsafe extern "C" fn query_port(context: *mut ibv_context, _: u8, attr: *mut ibv_port_attr) -> c_int {
    // SAFETY: an open context and an initialised out parameter.
    let (adapter, attr) = unsafe { (adapter_of(context), &mut *attr) };
    let Settings { is_down, partition_keys, .. } = network().adapters[adapter].settings;
    attr.state = if is_down { 1 } else { IBV_PORT_ACTIVE };
    attr.link_layer = if partition_keys.is_empty() { IBV_LINK_LAYER_ETHERNET } else { 1 };
    (attr.active_mtu, attr.gid_tbl_len, attr.pkey_tbl_len) = (5, 1, partition_keys.len() as u16);
    0
}

unsafe extern "C" fn query_pkey(context: *mut ibv_context, _: u8, index: c_int, key: *mut u16) -> c_int {
    // SAFETY: an open context and an initialised out parameter.
    let (adapter, key) = unsafe { (adapter_of(context), &mut *key) };
    *key = network().adapters[adapter].settings.partition_keys[index as usize].to_be();
    0
}

unsafe extern "C" fn query_gid(context: *mut ibv_context, port: u8, _: c_int, gid: *mut ibv_gid) -> c_int {
    // SAFETY: an open context and an initialised out parameter.
    let (adapter, gid) = unsafe { (adapter_of(context), &mut *gid) };
    gid.raw = network().adapters[adapter].ports[usize::from(port) - 1].address.to_ipv6_mapped().octets();
    0
}

extern "C" fn alloc_pd(context: *mut ibv_context) -> *mut ibv_pd {
    context.cast()
}

extern "C" fn dealloc_pd(_: *mut ibv_pd) -> c_int {
    0
}

unsafe extern "C" fn reg_mr(pd: *mut ibv_pd, addr: *mut c_void, length: usize, access: c_int) -> *mut ibv_mr {
    // SAFETY: a live protection domain.
    let adapter = unsafe { adapter_of(pd) };
    let mut network = network();
    let limit = network.adapters[adapter].settings.max_locked_bytes;
    if limit.is_some_and(|limit| network.locked_bytes(adapter) + length > limit) {
        drop(network);
        // SAFETY: the address of this thread's errno is always valid.
        unsafe { *libc::__errno_location() = libc::ENOMEM };
        return null_mut();
    }
    let key = network.next_number();
    let region =
        MemoryRegion { adapter, domain: pd.addr(), address: addr as u64, len: length as u64, access };
    network.regions.insert(key, region);
    create(ibv_mr { context: pd.cast(), pd, addr, length, handle: 0, lkey: key, rkey: key })
}

unsafe extern "C" fn dereg_mr(mr: *mut ibv_mr) -> c_int {
    // SAFETY: `reg_mr` has made it, and it is not used again.
    unsafe {
        network().regions.remove(&(*mr).lkey);
        destroy::<ibv_mr, _>(mr)
    }
}

extern "C" fn create_comp_channel(context: *mut ibv_context) -> *mut ibv_comp_channel {
    let events = eventfd();
    create(Channel { raw: ibv_comp_channel { context, fd: events.as_raw_fd(), refcnt: 0 }, events })
}

unsafe extern "C" fn create_cq(
    context: *mut ibv_context,
    cqe: c_int,
    cq_context: *mut c_void,
    channel: *mut ibv_comp_channel,
    _: c_int,
) -> *mut ibv_cq {
    let cq: *mut ibv_cq = create(ibv_cq { context, channel, cq_context, handle: 0, cqe });
    // SAFETY: a live channel.
    let channel = unsafe { (*channel).fd };
    let queue = CompletionQueue { entries: VecDeque::with_capacity(cqe as usize), is_armed: false, channel };
    network().completion_queues.insert(cq.addr(), queue);
    cq
}

unsafe extern "C" fn destroy_cq(cq: *mut ibv_cq) -> c_int {
    network().completion_queues.remove(&cq.addr());
    // SAFETY: `create_cq` has made it, and it is not used again.
    unsafe { destroy::<ibv_cq, _>(cq) }
}

/// It names no queue, because `ack_cq_events` needs none.
unsafe extern "C" fn get_cq_event(
    channel: *mut ibv_comp_channel,
    _: *mut *mut ibv_cq,
    _: *mut *mut c_void,
) -> c_int {
    // SAFETY: `create_comp_channel` has made it.
    let events = unsafe { &(*channel.cast::<Channel>()).events };
    if rustix::io::read(events, &mut [0; 8]).is_ok() { 0 } else { -1 }
}

extern "C" fn ack_cq_events(_: *mut ibv_cq, _: c_uint) {}

extern "C" fn req_notify_cq(cq: *mut ibv_cq, _: c_int) -> c_int {
    network().completion_queues.get_mut(&cq.addr()).expect("the queue exists").is_armed = true;
    0
}

unsafe extern "C" fn poll_cq(cq: *mut ibv_cq, capacity: c_int, out: *mut ibv_wc) -> c_int {
    let mut network = network();
    let entries = &mut network.completion_queues.get_mut(&cq.addr()).expect("the queue exists").entries;
    let count = entries.len().min(capacity as usize);
    for (index, entry) in entries.drain(..count).enumerate() {
        // SAFETY: `out` has `capacity` entries.
        unsafe { out.add(index).write(entry) };
    }
    count as c_int
}

unsafe extern "C" fn create_qp(pd: *mut ibv_pd, init: *mut ibv_qp_init_attr) -> *mut ibv_qp {
    // SAFETY: a live protection domain and complete attributes.
    let (adapter, &ibv_qp_init_attr { qp_context, send_cq, recv_cq, srq, cap, .. }) =
        unsafe { (adapter_of(pd), &*init) };
    if network().adapters[adapter].settings.lacks_rc {
        // SAFETY: the address of this thread's errno is always valid.
        unsafe { *libc::__errno_location() = libc::EOPNOTSUPP };
        return null_mut();
    }
    if cap.max_inline_data as usize > MAX_INLINE_BYTES {
        return null_mut();
    }
    let mut network = network();
    let qp_num = network.next_number();
    let (domain, completions, max_sends) = (pd.addr(), send_cq.addr(), cap.max_send_wr as usize);
    let sends = VecDeque::with_capacity(max_sends);
    let queue = QueuePair { adapter, domain, completions, max_sends, sends, ..QueuePair::default() };
    network.queue_pairs.insert(qp_num, queue);
    create(ibv_qp { context: pd.cast(), qp_context, pd, send_cq, recv_cq, srq, handle: 0, qp_num })
}

unsafe extern "C" fn modify_qp(qp: *mut ibv_qp, attr: *mut ibv_qp_attr, _: c_int) -> c_int {
    // SAFETY: a live queue pair and complete attributes.
    let (number, attr) = unsafe { ((*qp).qp_num, &*attr) };
    let mut network = network();
    match attr.qp_state {
        IBV_QPS_INIT => {
            let adapter = network.queue_pair(number).adapter;
            let port = network.adapters[adapter].ports[usize::from(attr.port_num) - 1];
            network.queue_pair(number).switch = port.switch;
            let key = network.adapters[adapter].settings.partition_keys.get(usize::from(attr.pkey_index));
            network.queue_pair(number).partition = key.map(|key| key & 0x7FFF);
        }
        IBV_QPS_RTR => network.queue_pair(number).peer = attr.dest_qp_num,
        _ => network.queue_pair(number).max_reads = attr.max_rd_atomic.into(),
    }
    0
}

unsafe extern "C" fn destroy_qp(qp: *mut ibv_qp) -> c_int {
    // SAFETY: `create_qp` has made it, and it is not used again.
    unsafe {
        network().queue_pairs.remove(&(*qp).qp_num);
        destroy::<ibv_qp, _>(qp)
    }
}

unsafe extern "C" fn post_send(qp: *mut ibv_qp, wr: *mut ibv_send_wr, _: *mut *mut ibv_send_wr) -> c_int {
    // SAFETY: a live queue pair and a complete request.
    let (number, wr) = unsafe { ((*qp).qp_num, &*wr) };
    let is_known =
        [IBV_WR_SEND, IBV_WR_RDMA_READ, IBV_WR_RDMA_WRITE, IBV_WR_RDMA_WRITE_WITH_IMM].contains(&wr.opcode);
    if !is_known || wr.num_sge != 1 || !wr.next.is_null() {
        return libc::EOPNOTSUPP;
    }
    // SAFETY: the list has one entry.
    let local = unsafe { *wr.sg_list };
    let inline = (wr.send_flags & IBV_SEND_INLINE != 0).then(|| {
        let (mut bytes, len) = ([0; MAX_INLINE_BYTES], local.length as usize);
        // SAFETY: the memory of an inline request is valid while it is posted.
        bytes[..len].copy_from_slice(unsafe { std::slice::from_raw_parts(local.addr as *const u8, len) });
        bytes
    });
    let remote = ibv_sge { addr: wr.remote_addr, length: local.length, lkey: wr.rkey };
    let is_signaled = wr.send_flags & IBV_SEND_SIGNALED != 0;
    let mut network = network();
    let queue = network.queue_pair(number);
    if queue.sends.len() == queue.max_sends {
        return libc::ENOMEM;
    }
    queue.sends.push_back(Work {
        id: wr.wr_id,
        opcode: wr.opcode,
        is_signaled,
        local,
        inline,
        remote,
        immediate: wr.imm_data,
        status: None,
    });
    network.progress(number);
    0
}

unsafe extern "C" fn post_recv(qp: *mut ibv_qp, wr: *mut ibv_recv_wr, _: *mut *mut ibv_recv_wr) -> c_int {
    // SAFETY: a live queue pair and a complete request.
    let (number, wr) = unsafe { ((*qp).qp_num, &*wr) };
    if wr.num_sge != 1 || !wr.next.is_null() {
        return libc::EOPNOTSUPP;
    }
    // SAFETY: the list has one entry.
    network().queue_pair(number).receives.push_back((wr.wr_id, unsafe { *wr.sg_list }));
    0
}
