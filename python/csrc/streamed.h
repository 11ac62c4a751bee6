// Stream-ordered collectives on CUDA tensors. The core enqueues all copies from the caller's thread, so nothing blocks
// the host. The staging is the same as in staging.h, which keeps the other operations and the other vendors.
#pragma once

#include "staging.h"

namespace firefly {

// The core's part of a collective. It holds no tensors, so the allocator can reuse them while the host runs ahead.
class StreamedOutcome : public PartedWork {
 public:
  using PartedWork::PartedWork;

  uint64_t sequence = 0;

  // Runs before the core releases the streams. It must not call CUDA, which may be waiting for those streams.
  static void done(void* context, ffr_status status, const char* message) {
    auto outcome = c10::intrusive_ptr<StreamedOutcome>::reclaim(static_cast<StreamedOutcome*>(context));
    insideCallback([&] {
      const std::exception_ptr error = status == FFR_OK ? nullptr : asException(status, message);
      if (error && !outcome->shared_->aborted) Failure::endProcess(firstLineOf(error));
      if (error) Failure::record(firstLineOf(error), false);
      outcome->endParts(1, error);
      outcome.reset();
    });
  }

  using PartedWork::endParts;
  using PartedWork::waitForCompletion;
};

// As with NCCL, waiting only makes the current stream wait, and the future is complete at once.
class StreamedWork : public c10d::Work {
 public:
  // `stream` is the current one, and has the whole collective. `tensors` are those that it uses.
  StreamedWork(int rank, c10d::OpType type, c10::intrusive_ptr<StreamedOutcome> outcome, const c10::Stream& stream,
               Tensors results, const Tensors& tensors)
      : Work(rank, type), outcome_(std::move(outcome)), stream_(stream), results_(std::move(results)),
        end_(std::make_shared<c10::Event>(stream.device_type())), future_(futureTensors({stream.device()})) {
    for (const Tensor& tensor : tensors) storages_.push_back(tensor.storage());
    end_->record(stream);
    future_->markCompleted(c10::IValue(results_));
  }

  ~StreamedWork() override {
    try {
      const c10::impl::VirtualGuardImpl guard(stream_.device_type());
      for (const c10::Storage& storage : storages_) guard.recordDataPtrOnStream(storage.data_ptr(), stream_);
    } catch (const std::exception&) {
      // The device has failed or its runtime has shut down.
    }
  }

  // With a timeout, it also blocks the host.
  bool wait(milliseconds timeout) override {
    if (timeout != kNoTimeout) outcome_->waitForCompletion(timeout, "collective");
    synchronize();
    if (const std::exception_ptr error = exception()) std::rethrow_exception(error);
    return true;
  }

  // The allocator may reuse the tensors for work behind this wait.
  void synchronize() override {
    end_->block(c10::impl::VirtualGuardImpl(stream_.device_type()).getStream(stream_.device()));
    std::vector<c10::Storage> released;
    std::lock_guard<std::mutex> lock(mutex_);
    released.swap(storages_);
  }

  void blockCurrentStream() override { synchronize(); }
  bool isCompleted() override { return outcome_->isCompleted() && (exception() || end_->query()); }
  bool isSuccess() const override { return !exception(); }
  std::exception_ptr exception() const override { return outcome_->exception(); }
  Tensors result() override { return results_; }
  FuturePtr getFuture() override { return future_; }
  FuturePtr getFutureResult() override { return outcome_->getFutureResult(); }
  uint64_t getSequencenumber() const override { return outcome_->sequence; }
  milliseconds getTimeout() const { return outcome_->getTimeout(); } // virtual since torch 2.14
#if FIREFLY_COMPLETION_HOOKS
  uint64_t getCompletionKey() const override { return outcome_->getCompletionKey(); }
#elif FIREFLY_TORCH_SINCE(16)
  bool hasFutureResult() const override { return true; }
  float getDuration() const override { return outcome_->getDuration(); }
#endif

 private:
  friend class Streamer;

  const c10::intrusive_ptr<StreamedOutcome> outcome_;
  const c10::Stream stream_;
  const Tensors results_;
  const std::shared_ptr<c10::Event> end_;
  const FuturePtr future_;
  std::vector<c10::Storage> storages_; // until a wait
};

// The stream-ordered collectives of one group on one device.
class Streamer {
 public:
  // Null if the group's collectives are to block the host.
  static std::shared_ptr<Streamer> create(ffr_comm* comm, c10::Device device) {
    const char* const variable = getenv("FIREFLY_REDUCE_STREAMS");
    const std::string setting = variable ? variable : "";
    TORCH_CHECK_VALUE(
        setting.empty() || setting == "0" || setting == "1", "FIREFLY_REDUCE_STREAMS must be 0 or 1, not \"", setting, "\"");
    if (setting != "1" || !device.is_cuda()) return nullptr;
    ffr_streams* streams = nullptr;
    if (ffr_streams_create(comm, device.index(), false, &streams) != FFR_OK) {
      TORCH_WARN_ONCE("ffreduce: collectives on ", device, " will block the host: ", lastError());
    }
    return streams ? std::make_shared<Streamer>(streams, device) : nullptr;
  }

  Streamer(ffr_streams* streams, c10::Device device)
      : streams_(streams), stream_(c10::impl::VirtualGuardImpl(device.type()).getStreamFromGlobalPool(device, false)) {
    Stager::streamsInUse = true;
  }

  ~Streamer() {
    Completions::run([streams = streams_] { ffr_streams_destroy(streams); }); // it waits for the device
  }

  c10::Device device() const {
    return stream_.device();
  }

  uint64_t collectives() const {
    return collectives_;
  }

  // The group's stream, behind the current stream and the earlier collectives.
  c10::Stream join() {
    c10::Event issued(stream_.device_type());
    issued.record(current());
    issued.block(stream_);
    std::lock_guard<std::mutex> lock(mutex_);
    if (last_) last_->block(stream_);
    return stream_;
  }

  // Takes the tensors out of the calls. `prepare` starts the outcome.
  template <typename Prepare>
  c10::intrusive_ptr<c10d::Work> submit(ffr_comm* comm, int rank, c10d::OpType type,
                                        const c10::intrusive_ptr<StreamedOutcome>& outcome, Call* calls, size_t n,
                                        bool asyncOp, Prepare prepare) {
    Tensors inputs, results, used;
    for (size_t i = 0; i < n; i++) {
      for (Tensor& tensor : std::exchange(calls[i].keep, {})) inputs.push_back(std::move(tensor));
      for (Tensor& tensor : std::exchange(calls[i].results, {})) results.push_back(std::move(tensor));
    }
    if (asyncOp) used = inputs;
    prepare();
    const c10::Stream stream = asyncOp ? join() : current();
    const c10::StreamGuard guard(stream);
    void* const handle = c10::impl::VirtualGuardImpl(stream.device_type()).getStreamNativeHandle(stream);
    for (size_t i = 0; i < n; i++) {
      ffr_args args = calls[i].arguments(outcome->getTimeout());
      args.done = &StreamedOutcome::done;
      args.done_ctx = c10::intrusive_ptr<StreamedOutcome>(outcome).release();
      const ffr_status status = ffr_submit_on_stream(comm, &args, streams_, handle, nullptr);
      if (status == FFR_OK) continue;
      const std::exception_ptr error = asException(status, lastError());
      c10::intrusive_ptr<StreamedOutcome>::reclaim(static_cast<StreamedOutcome*>(args.done_ctx));
      if (is<c10::DistBackendError>(error)) Failure::record(firstLineOf(error), true);
      outcome->endParts(n - i, error);
      if (i == 0) std::rethrow_exception(error);
      break;
    }
    outcome->sequence = ffr_comm_sequence(comm);
    collectives_++;
    // The allocator knows only about the caller's stream.
    if (asyncOp) used.insert(used.end(), results.begin(), results.end());
    auto work = c10::make_intrusive<StreamedWork>(rank, type, outcome, stream, std::move(results), used);
    std::lock_guard<std::mutex> lock(mutex_);
    last_ = work->end_;
    return work;
  }

 private:
  c10::Stream current() const {
    return c10::impl::VirtualGuardImpl(stream_.device_type()).getStream(stream_.device());
  }

  ffr_streams* const streams_;
  const c10::Stream stream_; // for asynchronous collectives
  std::atomic<uint64_t> collectives_{0};
  std::mutex mutex_;
  std::shared_ptr<c10::Event> last_; // the end of the latest collective
};

} // namespace firefly
