// The c10d::Backend: one method per call of torch's contract, each a translation.
#pragma once

#include <torch/csrc/distributed/c10d/Backend.hpp>

#include <set>

#include "bootstrap.h"
#include "buffers.h"
#include "comm.h"
#include "monitored_barrier.h"
#include "sparse.h"
#include "tracking.h"

namespace firefly {

using c10d::OpType;

inline const char* interned(const std::string& text) { // profiler titles must outlive their events
  static std::mutex mutex;
  static auto* const texts = new std::set<std::string>;
  std::lock_guard<std::mutex> guard(mutex);
  return texts->insert(text).first->c_str();
}

class FireflyBackend : public c10d::Backend {
 public:
  // Forms the group: blocks until all ranks are there. `name` is what the group was asked for by.
  // `sharesStore`: the store is given no connection besides the one that it has.
  FireflyBackend(const c10::intrusive_ptr<c10d::Store>& store, int rank, int size, milliseconds timeout,
                 std::string name, const std::string& group, bool sharesStore)
      : FireflyBackend(form(store, group, rank, size, timeout, sharesStore), rank, size, timeout, std::move(name)) {}

  // The group was asked for by two names, as in "cpu:gloo,cuda:nccl": this is the second.
  void serveAlso(const std::string& name) {
    ncclOnDevices_ = isNccl(name);
  }

  // Later sums of device tensors follow the canonical tree, whatever FIREFLY_REDUCE_GPU_SUMS says.
  void sumCanonically() {
    settle();
    ffr_comm_sum_per_node(comm().get(), 0);
  }

  bool supportsSplitting() const override {
    return true;
  }

  // Forms a group of `ranks` of this group, through this group; collective over all its ranks, and
  // nothing for those that are not in `ranks`.
  c10::intrusive_ptr<Backend> split(
      const c10::intrusive_ptr<c10d::Store>& store, const std::vector<int>& ranks,
      const c10::intrusive_ptr<Options>& opts) override {
    // torch asks for each type of device until there is a group: a rank that takes no part is asked again for the
    // same split, which the store is made for.
    if (store && store == splitWithoutUs_) return nullptr;
    const milliseconds timeout = opts ? opts->timeout : milliseconds(timeoutMs_.load());
    auto part = splitOff(
        ranks, timeout, name_, opts && !opts->group_name.empty() ? opts->group_name : getGroupUid() + ":split");
    if (!part) splitWithoutUs_ = store;
    return part;
  }

  c10::intrusive_ptr<FireflyBackend> splitOff(
      const std::vector<int>& ranks, milliseconds timeout, const std::string& name, const std::string& group) {
    const bool in = std::find(ranks.begin(), ranks.end(), rank_) != ranks.end();
    const std::vector<int32_t> members(in ? ranks.begin() : ranks.end(), ranks.end());
    ffr_comm* comm = nullptr;
    settle();
    const ffr_status status = ffr_comm_split(
        this->comm().get(), group.c_str(), members.data(), members.size(), timeout.count(), &comm);
    if (status != FFR_OK) throwLast(status);
    if (!comm) return nullptr;
    auto part = c10::make_intrusive<FireflyBackend>(comm, ffr_comm_rank(comm), ffr_comm_size(comm), timeout, name);
    if (name == name_ && ncclOnDevices_) part->serveAlso("nccl");
    return part;
  }

  // A rank that takes no part in a split of this group must still be there for it.
  void splitNothing() {
    ffr_comm* none = nullptr;
    settle();
    const ffr_status status = ffr_comm_split(comm().get(), "", nullptr, 0, timeoutMs_.load(), &none);
    if (status != FFR_OK) throwLast(status);
  }

  // Takes over a formed group.
  FireflyBackend(ffr_comm* comm, int rank, int size, milliseconds timeout, std::string name)
      : Backend(rank, size), name_(std::move(name)), timeoutMs_(timeout.count()),
        shared_(std::make_shared<Shared>()), holder_(std::make_shared<Holder>(comm, shared_)) {
    for (int kind = 0; kind < kKinds; kind++) titles_[kind] = interned(name_ + ":" + kKindNames[kind]);
    ffr_stats peers{};
    peers.struct_size = sizeof peers;
    spansNodes_ = ffr_comm_stats(comm, &peers) == FFR_OK && peers.remote_peers > 0;
    init();
    Live::add(holder_);
  }

  const std::string getBackendName() const override {
    return kBackendName;
  }

  c10::intrusive_ptr<Options> getBackendOptions() override {
    auto options = c10::make_intrusive<Options>(kBackendName, milliseconds(timeoutMs_.load()));
    options->group_name = getGroupUid();
    options->group_desc = getGroupDesc();
    return options;
  }

  void setTimeout(milliseconds timeout) override {
    TORCH_CHECK_VALUE(timeout.count() > 0, "ffreduce: the timeout must be positive, got ", timeout.count(), " ms");
    timeoutMs_ = timeout.count();
    if (auto comm = held()) ffr_comm_set_timeout(comm.get(), timeout.count());
  }

#if FIREFLY_TORCH_SINCE(14)
  void addEphemeralTimeout(const milliseconds& timeout) override {
    shared_->extensions.add(timeout);
  }
#endif

#if !FIREFLY_TORCH_SINCE(14)
  void setSequenceNumberForGroup() override {} // they start at 0 on every rank
#endif

  uint64_t getSequenceNumberForGroup() override {
    return ffr_comm_sequence(comm().get());
  }

  c10d::ErrorType getError() override {
    auto comm = held();
    if (!comm) return c10d::ErrorType::SUCCESS;
    switch (ffr_comm_error(comm.get(), nullptr, 0)) {
      case FFR_OK: return c10d::ErrorType::SUCCESS;
      case FFR_ERR_TIMEOUT: return c10d::ErrorType::TIMEOUT;
      case FFR_ERR_PEER_DIED: return c10d::ErrorType::REMOTE_ERROR;
      default: return c10d::ErrorType::COMM_ERROR;
    }
  }

  void abort() override {
    shared_->hooks.ending(); // they are for errors
    shared_->aborted = true;
    if (auto comm = held()) ffr_comm_abort(comm.get(), "abort() of the process group was called");
  }

  // Finishes what was submitted; abort() breaks it off.
  void shutdown() override {
    abortAfterFailure();
    holder_->finish(milliseconds(timeoutMs_.load()));
    shared_->hooks.ending();
    holder_->drop();
    if (Failure::raisesAtShutdown(number_))
      C10_THROW_ERROR(
          DistBackendError,
          c10::str("ffreduce shutdown: a collective on device tensors failed in this process, so results computed since "
                   "then are invalid. To recover, call firefly.clear_failure() before destroy_process_group(). Cause: ",
                   Failure::cause().value_or("")));
  }

  // -- hooks, which torch's flight recorder uses

#if FIREFLY_TORCH_SINCE(15)
  bool supportsAbortHooks() const override {
    return true;
  }
#endif
#if FIREFLY_ABORT_HOOKS
  void registerAbortHook(int64_t id, c10d::AbortHook hook) override {
    shared_->hooks.add(id, std::move(hook));
  }
  void unregisterAbortHook(int64_t id) override {
    shared_->hooks.dropAbort(id);
  }
#endif
#if FIREFLY_COMPLETION_HOOKS
  bool supportsCompletionHooks() const override {
    return true;
  }
  void registerCompletionHook(int64_t id, c10d::CompletionHook hook) override {
    shared_->hooks.add(id, std::move(hook));
  }
  void unregisterCompletionHook(int64_t id) override {
    shared_->hooks.dropCompletion(id);
  }
#elif FIREFLY_TORCH_SINCE(16)
  void enableCollectivesTiming() override {
    shared_->timing = true;
  }
  bool collectivesTimingEnabled() const override {
    return shared_->timing;
  }
#endif

  // -- coalescing: operations go off as they come, and are waited for together

  // torch asks whether batch_isend_irecv() shall return one Work for all, as NCCL does, or one for each, as Gloo does.
  bool supportsCoalescing() const override {
    return isNccl(name_);
  }
  void startCoalescing() override {
    coalescing_ = true;
    coalesced_.clear();
  }
  c10::intrusive_ptr<c10d::Work> endCoalescing() override {
    coalescing_ = false;
    return c10::make_intrusive<CoalescedWork>(rank_, std::exchange(coalesced_, {}));
  }

  // -- collectives

  c10::intrusive_ptr<c10d::Work> broadcast(Tensors& tensors, const c10d::BroadcastOptions& opts) override {
    Call call(FFR_BROADCAST, "broadcast");
    call.args.root = checkRank(opts.rootRank, "broadcast", "root");
    const Tensor& tensor = single(tensors, "broadcast");
    const Tensor place = call.writes(tensor, true);
    if (rank_ == opts.rootRank) call.addIn(place, place.numel());
    return start(OpType::BROADCAST, std::move(call), opts, tensors);
  }

  c10::intrusive_ptr<c10d::Work> allreduce(Tensors& tensors, const c10d::AllreduceOptions& opts) override {
    Tensor& tensor = single(tensors, "allreduce");
    if (tensor.defined() && tensor.layout() != at::kStrided) return allreduce_sparse(tensors, opts);
    Call call(FFR_ALLREDUCE, "allreduce");
    call.updates(tensor);
    setOp(call, opts.reduceOp);
    return start(OpType::ALLREDUCE, std::move(call), opts, tensors);
  }

  c10::intrusive_ptr<c10d::Work> allreduce_sparse(Tensors& tensors, const c10d::AllreduceOptions& opts) override {
    TORCH_CHECK_NOT_IMPLEMENTED(
        opts.reduceOp == c10d::ReduceOp::SUM, "ffreduce allreduce: sparse tensors can only be summed; "
        "call .to_dense() first for other reductions");
    const milliseconds timeout = opts.timeout == c10d::kUnsetTimeout || opts.timeout.count() <= 0
        ? milliseconds(timeoutMs_.load()) : opts.timeout;
    settle();
    return gathered(SparseWork::start(
        comm(), single(tensors, "allreduce_sparse"), rank_, size_, sparseNumber_++ & 0x1fffffff,
        titles_[FFR_ALLREDUCE], timeout, shared_));
  }

  c10::intrusive_ptr<c10d::Work> allreduce_coalesced(
      Tensors& tensors, const c10d::AllreduceCoalescedOptions& opts) override {
    std::vector<Call> calls;
    for (const Tensor& tensor : tensors) {
      calls.emplace_back(FFR_ALLREDUCE, "allreduce_coalesced");
      calls.back().updates(tensor);
      setOp(calls.back(), opts.reduceOp);
    }
    return startAll(OpType::ALLREDUCE_COALESCED, std::move(calls), opts, tensors);
  }

  // The average of `leaves` leaves in `output`, which may be one of this rank's partial sums: ffreduce.h says which.
  c10::intrusive_ptr<c10d::Work> averageLeaves(Tensor output, const Tensors& partials, uint32_t leaves) {
    Call call(FFR_ALLREDUCE_LEAVES, "average_leaves");
    call.writes(output);
    for (const Tensor& tensor : partials) call.reads(tensor);
    call.args.redop = FFR_AVG;
    call.args.tag = leaves;
    return start(OpType::ALLREDUCE, std::move(call), Plain{}, {output});
  }

  c10::intrusive_ptr<c10d::Work> reduce(Tensors& tensors, const c10d::ReduceOptions& opts) override {
    Call call(FFR_REDUCE, "reduce");
    call.args.root = checkRank(opts.rootRank, "reduce", "root");
    const Tensor& tensor = single(tensors, "reduce");
    if (rank_ == opts.rootRank) {
      call.updates(tensor);
    } else {
      call.keep.push_back(isTurned(tensor) ? tensor.detach().contiguous() : writable(tensor, "reduce", true));
      call.results.push_back(tensor);
      call.addIn(call.keep.back(), tensor.numel());
    }
    setOp(call, opts.reduceOp);
    return start(OpType::REDUCE, std::move(call), opts, tensors);
  }

  c10::intrusive_ptr<c10d::Work> allgather(
      std::vector<Tensors>& outputs, Tensors& inputs, const c10d::AllgatherOptions& opts) override {
    Call call(FFR_ALLGATHER, "allgather");
    call.reads(single(inputs, "allgather"));
    for (const Tensor& tensor : perRank(single(outputs, "allgather"), "allgather", "outputs")) call.writes(tensor);
    return start(OpType::ALLGATHER, std::move(call), opts, inputs);
  }

  c10::intrusive_ptr<c10d::Work> FIREFLY_RENAMED(all_gather_single, _allgather_base)(
      Tensor& output, Tensor& input, const c10d::AllgatherOptions& opts) override {
    return start(OpType::_ALLGATHER_BASE, gatherSingleCall(output, input), opts, {input});
  }

  c10::intrusive_ptr<c10d::Work> allgather_coalesced(
      std::vector<Tensors>& outputs, Tensors& inputs, const c10d::AllgatherOptions& opts) override {
    TORCH_CHECK_VALUE(
        outputs.size() == size_t(size_), "ffreduce allgather_coalesced: needs one list of outputs per rank (", size_,
        "), got ", outputs.size());
    std::vector<Call> calls;
    for (size_t i = 0; i < inputs.size(); i++) {
      calls.emplace_back(FFR_ALLGATHER, "allgather_coalesced");
      calls.back().reads(inputs[i]);
      for (const Tensors& ofRank : outputs) {
        TORCH_CHECK_VALUE(
            ofRank.size() == inputs.size(), "ffreduce allgather_coalesced: every rank's list of outputs needs ",
            inputs.size(), " tensors, one has ", ofRank.size());
        calls.back().writes(ofRank[i]);
      }
    }
    return startAll(OpType::ALLGATHER_COALESCED, std::move(calls), opts, inputs);
  }

  c10::intrusive_ptr<c10d::Work> FIREFLY_RENAMED(all_gather_single_coalesced, allgather_into_tensor_coalesced)(
      Tensors& outputs, Tensors& inputs, const c10d::AllgatherOptions& opts) override {
    samePairs(outputs, inputs, "all_gather_single_coalesced");
    std::vector<Call> calls;
    for (size_t i = 0; i < inputs.size(); i++) calls.push_back(gatherSingleCall(outputs[i], inputs[i]));
    return startAll(kAllGatherCoalesced, std::move(calls), opts, inputs);
  }

  c10::intrusive_ptr<c10d::Work> gather(
      std::vector<Tensors>& outputs, Tensors& inputs, const c10d::GatherOptions& opts) override {
    Call call(FFR_GATHER, "gather");
    call.args.root = checkRank(opts.rootRank, "gather", "root");
    call.reads(single(inputs, "gather"));
    if (rank_ == opts.rootRank)
      for (const Tensor& tensor : perRank(single(outputs, "gather"), "gather", "outputs")) call.writes(tensor);
    return start(OpType::GATHER, std::move(call), opts, inputs);
  }

#if FIREFLY_TORCH_SINCE(14)
  c10::intrusive_ptr<c10d::Work> gather_single(
      Tensor& output, Tensor& input, const c10d::GatherOptions& opts) override {
    Call call(FFR_GATHER, "gather_single");
    call.args.root = checkRank(opts.rootRank, "gather_single", "root");
    call.reads(input);
    if (rank_ == opts.rootRank) {
      TORCH_CHECK_VALUE(
          output.numel() == input.numel() * size_, "ffreduce gather_single: the output must hold ", size_, " x ",
          input.numel(), " elements, it holds ", output.numel());
      call.writes(output);
    }
    return start(OpType::GATHER, std::move(call), opts, {input});
  }
#endif

  c10::intrusive_ptr<c10d::Work> scatter(
      Tensors& outputs, std::vector<Tensors>& inputs, const c10d::ScatterOptions& opts) override {
    Call call(FFR_SCATTER, "scatter");
    call.args.root = checkRank(opts.rootRank, "scatter", "root");
    if (rank_ == opts.rootRank)
      for (const Tensor& tensor : perRank(single(inputs, "scatter"), "scatter", "inputs")) call.reads(tensor);
    call.writes(single(outputs, "scatter"));
    return start(OpType::SCATTER, std::move(call), opts, outputs);
  }

  c10::intrusive_ptr<c10d::Work> reduce_scatter(
      Tensors& outputs, std::vector<Tensors>& inputs, const c10d::ReduceScatterOptions& opts) override {
    Call call(FFR_REDUCE_SCATTER, "reduce_scatter");
    for (const Tensor& tensor : perRank(single(inputs, "reduce_scatter"), "reduce_scatter", "inputs"))
      call.reads(tensor);
    call.writes(single(outputs, "reduce_scatter"));
    setOp(call, opts.reduceOp);
    return start(OpType::REDUCE_SCATTER, std::move(call), opts, outputs);
  }

  c10::intrusive_ptr<c10d::Work> FIREFLY_RENAMED(reduce_scatter_single, _reduce_scatter_base)(
      Tensor& output, Tensor& input, const c10d::ReduceScatterOptions& opts) override {
    return start(OpType::_REDUCE_SCATTER_BASE, reduceScatterSingleCall(output, input, opts.reduceOp), opts, {input});
  }

  c10::intrusive_ptr<c10d::Work> FIREFLY_RENAMED(reduce_scatter_single_coalesced, reduce_scatter_tensor_coalesced)(
      Tensors& outputs, Tensors& inputs, const c10d::ReduceScatterOptions& opts) override {
    samePairs(outputs, inputs, "reduce_scatter_single_coalesced");
    std::vector<Call> calls;
    for (size_t i = 0; i < inputs.size(); i++)
      calls.push_back(reduceScatterSingleCall(outputs[i], inputs[i], opts.reduceOp));
    return startAll(OpType::REDUCE_SCATTER_TENSOR_COALESCED, std::move(calls), opts, inputs);
  }

  c10::intrusive_ptr<c10d::Work> FIREFLY_RENAMED(all_to_all_single, alltoall_base)(
      Tensor& output, Tensor& input, std::vector<int64_t>& outputSplits, std::vector<int64_t>& inputSplits,
      const c10d::AllToAllOptions& opts) override {
    Call call(FFR_ALLTOALL, "all_to_all_single");
    call.keep.push_back(readable(input, call.name));
    const Tensor out = call.addResult(output);
    const Tensor& in = call.keep.back();
    splits(in, inputSplits, "input", [&](uint64_t n, uint64_t at) { call.addIn(in, n, at); });
    splits(out, outputSplits, "output", [&](uint64_t n, uint64_t at) { call.addOut(out, n, at); });
    return start(OpType::ALLTOALL_BASE, std::move(call), opts, {input});
  }

  c10::intrusive_ptr<c10d::Work> alltoall(
      Tensors& outputs, Tensors& inputs, const c10d::AllToAllOptions& opts) override {
    Call call(FFR_ALLTOALL, "alltoall");
    for (const Tensor& tensor : perRank(inputs, "alltoall", "inputs")) call.reads(tensor);
    for (const Tensor& tensor : perRank(outputs, "alltoall", "outputs")) call.writes(tensor);
    return start(OpType::ALLTOALL, std::move(call), opts, inputs);
  }

  c10::intrusive_ptr<c10d::Work> barrier(const c10d::BarrierOptions& opts) override {
    std::optional<c10::Device> device = opts.device;
    if (!device && !opts.device_ids.empty())
      if (const auto type = at::accelerator::getAccelerator()) device = {*type, c10::DeviceIndex(opts.device_ids[0])};
    if (!device) device = getBoundDeviceId();
    if ((!device || device->is_cpu()) && usedDevice_ >= 0) device = {*at::accelerator::getAccelerator(), usedDevice_.load()};
    if (device && !device->is_cpu()) {
      // What was enqueued before is done, too, when the others go on.
      const c10::impl::VirtualGuardImpl guard(device->type());
      guard.synchronizeStream(guard.getStream(*device));
    }
    return start(OpType::BARRIER, Call(FFR_BARRIER, "barrier"), opts, {});
  }

  void monitoredBarrier(const c10d::BarrierOptions& opts, bool waitAllRanks) override {
    const milliseconds usual(timeoutMs_.load());
    const milliseconds limit = opts.timeout == c10d::kUnsetTimeout ? usual : opts.timeout;
    MonitoredBarrier::run(
        rank_, size_, limit, usual, waitAllRanks,
        [this](ffr_op_kind kind, int peer, uint32_t tag, milliseconds limit) { return point(kind, peer, tag, limit); });
  }

  // -- point to point

  c10::intrusive_ptr<c10d::Work> send(Tensors& tensors, int destination, int tag) override {
    Call call(FFR_SEND, "send");
    call.args.peer = checkRank(destination, "send", "destination");
    call.reads(single(tensors, "send"));
    setTag(call, tag);
    return start(OpType::SEND, std::move(call), Plain{}, tensors);
  }

  c10::intrusive_ptr<c10d::Work> recv(Tensors& tensors, int source, int tag) override {
    Call call(FFR_RECV, "recv");
    call.args.peer = checkRank(source, "recv", "source");
    call.writes(single(tensors, "recv"));
    setTag(call, tag);
    return start(OpType::RECV, std::move(call), Plain{}, tensors);
  }

  c10::intrusive_ptr<c10d::Work> recvAnysource(Tensors& tensors, int tag) override {
    Call call(FFR_RECV_ANY, "recv");
    call.writes(single(tensors, "recv"));
    setTag(call, tag);
    return start(OpType::RECVANYSOURCE, std::move(call), Plain{}, tensors);
  }

  py::dict stats() {
    ffr_stats s{};
    s.struct_size = sizeof s;
    auto comm = this->comm();
    const ffr_status status = ffr_comm_stats(comm.get(), &s);
    if (status != FFR_OK) throwLast(status);
    py::dict out;
    std::string transport = s.local_peers ? "shm" : "";
    if (s.rdma_peers) transport += transport.empty() ? "rdma" : "+rdma";
    if (s.remote_peers > s.rdma_peers) transport += transport.empty() ? "tcp" : "+tcp";
    out["transport"] = transport.empty() ? "none" : transport;
    out["local_peers"] = s.local_peers;
    out["remote_peers"] = s.remote_peers;
    out["ops_submitted"] = s.ops_submitted;
    out["ops_completed"] = s.ops_completed;
    out["ops_failed"] = s.ops_failed;
    out["shm_bytes_sent"] = s.shm_bytes_sent;
    out["shm_bytes_received"] = s.shm_bytes_received;
    out["tcp_bytes_sent"] = s.tcp_bytes_sent;
    out["tcp_bytes_received"] = s.tcp_bytes_received;
    out["rdma_bytes_sent"] = s.rdma_bytes_sent;
    out["rdma_bytes_received"] = s.rdma_bytes_received;
    out["copied_bytes"] = s.copied_bytes;
    out["tracked_bytes"] = ffr_buffer_tracked_bytes();
    out["reduced_bytes"] = s.reduced_bytes;
    const auto stager = holder_->stager();
    const uint64_t detours = stager ? stager->detours() : 0;
    out["memory_read"] = s.memory_read + detours;
    out["memory_written"] = s.memory_written + detours;
    out["stream_ordered"] = holder_->streamedCollectives();
    py::dict operations;
    for (int kind = 0; kind < kKinds; kind++) {
      const Counter c = shared_->counters.read(kind);
      if (!c.calls) continue;
      py::dict one;
      one["calls"] = c.calls;
      one["bytes"] = c.bytes;
      one["seconds"] = c.seconds;
      operations[kStatNames[kind]] = one;
    }
    out["operations"] = operations;
    return out;
  }

 private:
  static ffr_comm* form(const c10::intrusive_ptr<c10d::Store>& store, const std::string& group, int rank, int size,
                        milliseconds timeout, bool sharesStore) {
    if (size == 1) return Meeting(store, group, rank, size, timeout).form();
    Connections::Lease connection(store, group, timeout, sharesStore);
    ffr_comm* const comm = Meeting(connection.store, group, rank, size, timeout).form();
    connection.keep();
    return comm;
  }

  // Options of calls that torch gives none.
  struct Plain {
    milliseconds timeout = c10d::kUnsetTimeout;
    bool asyncOp = true;
  };

  // The group, or nothing after shutdown().
  std::shared_ptr<ffr_comm> held() {
    return holder_->get();
  }

  std::shared_ptr<ffr_comm> comm() {
    auto comm = held();
    if (!comm)
      C10_THROW_ERROR(
          DistBackendError, c10::str("ffreduce: the process group of rank ", rank_, " was shut down; create a new one"));
    return comm;
  }

  template <typename T>
  static T& single(std::vector<T>& list, const char* op) {
    TORCH_CHECK_VALUE(list.size() == 1, "ffreduce ", op, ": needs exactly one tensor or list, got ", list.size());
    return list.front();
  }

  const Tensors& perRank(const Tensors& list, const char* op, const char* what) const {
    TORCH_CHECK_VALUE(
        list.size() == size_t(size_), "ffreduce ", op, ": needs one tensor per rank (", size_, ") as ", what, ", got ",
        list.size());
    return list;
  }

  static void samePairs(const Tensors& outputs, const Tensors& inputs, const char* op) {
    TORCH_CHECK_VALUE(
        outputs.size() == inputs.size(), "ffreduce ", op, ": ", outputs.size(), " outputs for ", inputs.size(),
        " inputs");
  }

  int checkRank(int64_t rank, const char* op, const char* what) const {
    TORCH_CHECK_VALUE(
        rank >= 0 && rank < size_, "ffreduce ", op, ": the ", what, " is rank ", rank, ", but the group has ranks 0 to ",
        size_ - 1);
    return int(rank);
  }

  // Whether the trainer was written for NCCL.
  static bool isNccl(const std::string& name) {
    return name.rfind("nccl", 0) == 0;
  }

  void setTag(Call& call, int tag) const {
    TORCH_CHECK_VALUE(tag >= 0, "ffreduce ", call.name, ": the tag must not be negative, got ", tag);
    const bool hasTags = !isNccl(name_) && (call.device.is_cpu() || !ncclOnDevices_);
    call.args.tag = hasTags ? uint32_t(tag) : 0;
  }

  template <typename O>
  static void warnOfConfig(const O& opts) {
    if constexpr (requires { opts.config; }) // since torch 2.16, and not of every operation
      if (opts.config && !opts.config->empty()) warnOfConfig();
  }
  static void warnOfConfig() {
    TORCH_WARN_ONCE("`config=` of a collective has no effect on ffreduce; use FIREFLY_REDUCE_TUNING instead");
  }

  static void setOp(Call& call, const c10d::ReduceOp& op) {
    call.args.redop = int32_t(op.op_);
    if (op.op_ != c10d::ReduceOp::PREMUL_SUM) return;
    const auto* supplement = dynamic_cast<PreMulSumSupplement*>(op.supplement_.get());
    TORCH_CHECK_VALUE(supplement, "ffreduce ", call.name, ": PREMUL_SUM without a factor");
    call.args.factor = supplement->tensor_factor.defined() ? supplement->tensor_factor.item<double>()
                                                           : supplement->double_factor;
  }

  Call gatherSingleCall(const Tensor& output, const Tensor& input) {
    Call call(FFR_ALLGATHER, "all_gather_single");
    TORCH_CHECK_VALUE(
        output.numel() == input.numel() * size_, "ffreduce all_gather_single: the output must hold ", size_, " x ",
        input.numel(), " elements, it holds ", output.numel());
    call.reads(input);
    call.writes(output);
    return call;
  }

  Call reduceScatterSingleCall(const Tensor& output, const Tensor& input, const c10d::ReduceOp& op) {
    Call call(FFR_REDUCE_SCATTER, "reduce_scatter_single");
    TORCH_CHECK_VALUE(
        input.numel() == output.numel() * size_, "ffreduce reduce_scatter_single: the input must hold ", size_, " x ",
        output.numel(), " elements, it holds ", input.numel());
    call.reads(input);
    call.writes(output);
    setOp(call, op);
    return call;
  }

  // Calls add(elements, offset) for every rank's block; no sizes means equal blocks.
  template <typename Add>
  void splits(const Tensor& tensor, const std::vector<int64_t>& sizes, const char* what, Add add) const {
    const int64_t rows = tensor.dim() ? tensor.size(0) : 1;
    const int64_t row = rows ? tensor.numel() / rows : 0;
    if (sizes.empty()) {
      TORCH_CHECK_VALUE(
          rows % size_ == 0, "ffreduce all_to_all_single: the ", what, "'s first dimension (", rows,
          ") is not a multiple of the group size ", size_, "; pass split sizes");
      add(tensor.numel(), 0);
      return;
    }
    TORCH_CHECK_VALUE(
        sizes.size() == size_t(size_), "ffreduce all_to_all_single: needs one ", what, " split size per rank (", size_,
        "), got ", sizes.size());
    int64_t at = 0;
    for (int64_t n : sizes) {
      TORCH_CHECK_VALUE(n >= 0, "ffreduce all_to_all_single: negative ", what, " split size ", n);
      add(n * row, at * row);
      at += n;
    }
    TORCH_CHECK_VALUE(
        at == rows, "ffreduce all_to_all_single: the ", what, " split sizes sum to ", at,
        ", but the first dimension is ", rows);
  }

  // An empty message, for monitoredBarrier.
  c10::intrusive_ptr<c10d::Work> point(ffr_op_kind kind, int peer, uint32_t tag, milliseconds limit) {
    Call call(kind, "monitored_barrier");
    call.args.peer = peer;
    call.args.tag = tag;
    call.args.dtype = FFR_U8;
    const ffr_buf nothing{nullptr, 0};
    (kind == FFR_SEND ? call.in : call.out).push_back(nothing);
    return start(kind == FFR_SEND ? OpType::SEND : OpType::RECV, std::move(call), Plain{limit, true}, {});
  }

  template <typename O>
  c10::intrusive_ptr<c10d::Work> start(OpType type, Call&& call, const O& opts, const Tensors& inputs) {
    warnOfConfig(opts);
    return submit(type, &call, 1, opts.timeout, opts.asyncOp, inputs);
  }

  template <typename O>
  c10::intrusive_ptr<c10d::Work> startAll(
      OpType type, std::vector<Call>&& calls, const O& opts, const Tensors& inputs) {
    TORCH_CHECK_VALUE(!calls.empty(), "ffreduce: a coalesced operation needs at least one tensor");
    warnOfConfig(opts);
    return submit(type, calls.data(), calls.size(), opts.timeout, opts.asyncOp, inputs);
  }

  c10::intrusive_ptr<c10d::Work> submit(
      OpType type, Call* calls, size_t n, milliseconds timeout, bool asyncOp, const Tensors& inputs) {
    abortAfterFailure();
    // Only now, so that the other ranks of a broken group learn the cause.
    for (const Call& call : std::span(calls, n)) {
      if (call.unusable && Failure::breaks(number_)) C10_THROW_ERROR(DistBackendError, "ffreduce: " + earlierFailure());
      if (call.unusable) std::rethrow_exception(call.unusable);
    }
    auto comm = this->comm();
    const int kind = calls[0].args.kind;
    const auto stager = holder_->stager(calls[0].device);
    if (stager && (!calls[0].device.is_cpu() || stager->behind(kind)))
      return submitStaged(*stager, type, calls, n, timeout, asyncOp, inputs);
    auto work = c10::make_intrusive<FireflyWork>(rank_, type, titles_[kind], optional(inputs), kind, n, shared_);
    prepare(*work, calls, n, timeout);
    if (spansNodes_)
      for (const Tensors* tensors : {&work->keep_, &work->results_})
        for (const Tensor& tensor : *tensors) Tracking::track(tensor);
    work->ops_.reserve(n);
    for (size_t i = 0; i < n; i++) {
      ffr_args args = calls[i].arguments(work->timeout_);
      args.flags = FFR_SUBMIT_INLINE | (asyncOp ? 0 : FFR_SUBMIT_WAIT_FOLLOWS);
      args.done = &FireflyWork::done;
      args.done_ctx = c10::intrusive_ptr<FireflyWork>(work).release();
      ffr_op* op = nullptr;
      const ffr_status status = ffr_submit(comm.get(), &args, &op);
      if (status == FFR_OK) {
        work->ops_.push_back(op);
        continue;
      }
      const std::exception_ptr error = asException(status, lastError());
      c10::intrusive_ptr<FireflyWork>::reclaim(static_cast<FireflyWork*>(args.done_ctx));
      work->endParts(n - i, error);
      if (i == 0) std::rethrow_exception(error);
      break;
    }
    return gathered(work);
  }

  // Tensors of a device, and what was issued behind them.
  c10::intrusive_ptr<c10d::Work> submitStaged(
      Stager& stager, OpType type, Call* calls, size_t n, milliseconds timeout, bool asyncOp, const Tensors& inputs) {
    const int kind = calls[0].args.kind;
    const c10::Device device = calls[0].device;
    if (!device.is_cpu()) {
      const c10::impl::VirtualGuardImpl guard(device.type());
      TORCH_CHECK_NOT_IMPLEMENTED(
          !guard.isStreamCapturing(guard.getStream(device)), "ffreduce ", calls[0].name,
          ": cannot be captured into a graph, because the CPU's part would not be replayed; keep collectives out "
          "of the captured region, turn CUDA graphs off (torchtitan: --training.disable_cuda_graphs), or use NCCL "
          "for this group");
      usedDevice_ = device.index();
    }
    std::vector<Cut> cuts;
    size_t pieces = 0;
    for (size_t i = 0; i < n; i++) {
      TORCH_CHECK_VALUE(
          calls[i].device == device, "ffreduce ", calls[i].name, ": tensors on different devices: ", device, " and ",
          calls[i].device);
      cuts.emplace_back(calls[i], size_);
      pieces += cuts.back().pieces();
    }
    const bool fed = std::all_of(calls, calls + n, [this](const Call& call) { return isFed(call, size_); });
    const auto streamer = holder_->streamer(device, fed);
    if (streamer && fed) {
      Live::awaitBlockingCopies();
      const auto outcome = c10::make_intrusive<StreamedOutcome>(rank_, type, titles_[kind], optional(inputs), kind, n, shared_);
      return gathered(streamer->submit(
          comm().get(), rank_, type, outcome, calls, n, asyncOp, [&] { prepare(*outcome, calls, n, timeout); }));
    }
    auto work = c10::make_intrusive<StagedWork>(
        rank_, size_, type, titles_[kind], optional(inputs), kind, pieces, shared_, device);
    prepare(*work, calls, n, timeout);
    // A collective may use the result of an earlier one that nobody has waited for.
    c10::OptionalStreamGuard behindStreamed;
    if (streamer && !Stager::lane(kind)) behindStreamed.reset_stream(streamer->join());
    stager.submit(work, calls, cuts);
    return gathered(work);
  }

  static std::optional<Tensors> optional(const Tensors& inputs) {
    return inputs.empty() ? std::nullopt : std::optional<Tensors>(inputs);
  }

  // The Work takes over the tensors of its calls, gets its time limit, and counts from now on.
  void prepare(PartedWork& work, Call* calls, size_t n, milliseconds timeout) {
    if (timeout == c10d::kUnsetTimeout || timeout.count() <= 0) timeout = milliseconds(timeoutMs_.load());
    work.timeout_ = timeout + shared_->extensions.take(work.extensions_);
    uint64_t bytes = 0;
    for (size_t i = 0; i < n; i++) {
      bytes += std::max(calls[i].bytesIn, calls[i].bytesOut);
      for (auto& tensor : calls[i].keep) work.keep_.push_back(std::move(tensor));
      for (auto& tensor : calls[i].results) work.results_.push_back(std::move(tensor));
      for (auto& copy : calls[i].back) work.back_.push_back(std::move(copy));
    }
    for (const Tensors* tensors : {&work.keep_, &work.results_})
      for (const Tensor& tensor : *tensors) work.storages_.push_back(tensor.storage());
    work.onlyReads_ = calls[0].out.empty() || (work.kind_ == FFR_BROADCAST && !calls[0].in.empty());
    shared_->counters.started(work.kind_, bytes);
  }

  // Returns when the core has every collective issued before: for what goes to it by another way.
  void settle() {
    abortAfterFailure();
    if (const auto stager = holder_->stager()) stager->settle();
  }

  // Keeps invalid data from reaching other ranks, which get the cause instead of a timeout.
  void abortAfterFailure() {
    if (!Failure::breaks(number_)) return;
    if (const auto comm = held()) ffr_comm_abort(comm.get(), earlierFailure().c_str());
  }

  static std::string earlierFailure() {
    return "an earlier collective on device tensors failed: " + Failure::cause().value_or("");
  }

  // Notes the Work while operations are coalesced.
  c10::intrusive_ptr<c10d::Work> gathered(c10::intrusive_ptr<c10d::Work> work) {
    if (coalescing_) coalesced_.push_back(work);
    return work;
  }

  const std::string name_;
  const uint64_t number_ = Failure::nextGroup();
  bool ncclOnDevices_ = false;
  bool spansNodes_ = false;
  std::atomic<c10::DeviceIndex> usedDevice_{-1}; // by the last operation on one
  std::atomic<int64_t> timeoutMs_;
  std::shared_ptr<Shared> shared_;
  const char* titles_[kKinds];
  std::shared_ptr<Holder> holder_;
  c10::intrusive_ptr<c10d::Store> splitWithoutUs_;
  std::atomic<uint32_t> sparseNumber_{0}; // issue order, hence the same on all ranks
  // Coalescing is a matter of one thread, as with every backend of torch.
  bool coalescing_ = false;
  std::vector<c10::intrusive_ptr<c10d::Work>> coalesced_;
};

} // namespace firefly
