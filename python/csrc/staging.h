// Operations on accelerator tensors. The core takes most of them as they are and requests copies (copies.h). The others
// pass through pinned host memory in pieces, where the core treats them like any host memory:
//
//   caller's stream ─event, polled→ stream "down" ─event, polled→ the core ─callback→ stream "up" ─event→ waiting stream
//
// Only torch's device-generic streams, events and copies are used, so no vendor toolkit is needed and no kernel runs.
//
// wait() blocks the caller until the last copy up is enqueued, and then makes its stream wait for that copy. A stream must
// never wait for work that is not enqueued yet: CUDA blocks all enqueuing while it loads a kernel or its launch queue is
// full, so that work might never be enqueued.
//
// The core matches collectives by their order, so operations on host memory that are issued behind ones
// which still have to come down wait here, too.
#pragma once

#include <Python.h>
#include <unistd.h>

#include <condition_variable>
#include <deque>
#include <functional>
#include <thread>

#include "copies.h"
#include "hazards.h"
#include "pieces.h"
#include "work.h"

namespace firefly {

// Pieces of collectives between the beginning of their copy down and the end of their copy up.
constexpr size_t kPiecesInFlight = 4;

class StagedWork : public PartedWork {
 public:
  StagedWork(int rank, int size, c10d::OpType type, const char* title, const std::optional<Tensors>& inputs, int kind,
             size_t parts, std::shared_ptr<Shared> shared, c10::Device device)
      : PartedWork(rank, type, title, inputs, kind, parts, std::move(shared)), size_(size) {
    if (device.is_cpu()) return;
    devices_ = {device};
    getFuture(); // one that is made later would note the streams of whoever asks
  }

  ~StagedWork() override {
    for (ffr_op* op : ops_) ffr_op_free(op);
  }

  bool isCompleted() override {
    return Work::isCompleted() && (!up_ || up_->query());
  }

  // Returns when everything is enqueued; the current stream waits for the rest.
  bool wait(milliseconds timeout) override {
    waitForCompletion(timeout, kKindNames[kind_]);
    synchronize();
    letGo();
    return true;
  }

  void synchronize() override {
    if (up_) up_->block(c10::impl::VirtualGuardImpl(devices_[0].type()).getStream(devices_[0]));
  }

  void blockCurrentStream() override {
    wait(kNoTimeout);
  }

  int sourceRank() const override {
    std::lock_guard<std::mutex> lock(opsMutex_);
    TORCH_CHECK(!ops_.empty(), "ffreduce: the source rank is not known before the receive has started; call wait() first");
    return ffr_op_source(ops_.front());
  }

  uint64_t getSequencenumber() const override {
    std::lock_guard<std::mutex> lock(opsMutex_);
    return ops_.empty() ? 0 : ffr_op_sequence(ops_.back());
  }

 private:
  friend class Stager;

  c10::Stream currentStream() const {
    return c10::impl::VirtualGuardImpl(devices_[0].type()).getStream(devices_[0]);
  }

  // Called with the stream of the copies up as the current one.
  void succeeding() override {
    if (devices_.empty()) return;
    up_.emplace(devices_[0].type());
    up_->record(currentStream());
  }

  const int size_;               // of the group
  std::optional<c10::Event> up_; // written before the Work is complete
  mutable std::mutex opsMutex_;  // held while the core is given a part, so that who sees it done sees its handle
  std::vector<ffr_op*> ops_;
};

// One thread per group that has seen device tensors.
class Stager : public std::enable_shared_from_this<Stager> {
 public:
  // `comm`: the group, or nothing once it is shut down.
  explicit Stager(std::function<std::shared_ptr<ffr_comm>()> comm) : comm_(std::move(comm)) {}

  // `device`: that of the group's first operation.
  void start(c10::Device device) {
    std::thread([self = shared_from_this(), device] { self->run(device); }).detach();
  }

  // Whether what is issued now must go through here to keep its place.
  bool behind(int kind) const {
    return lanes_[lane(kind)].waiting > 0;
  }

  // Whether a collective is issued and not back yet, or a message that the core does not have yet.
  bool busy() {
    std::lock_guard<std::mutex> lock(mutex_);
    return lanes_[0].busy() || lanes_[1].waiting > 0;
  }

  // Whether any group of the process has stream-ordered collectives.
  static inline std::atomic<bool> streamsInUse{false};

  static int lane(int kind) {
    return kind == FFR_SEND || kind == FFR_RECV || kind == FFR_RECV_ANY;
  }

  void awaitIdle() {
    while (busy()) std::this_thread::sleep_for(std::chrono::microseconds(50));
  }

  // Until the core has all collectives issued so far.
  void settle() {
    std::unique_lock<std::mutex> lock(mutex_);
    settled_.wait(lock, [this] { return lanes_[0].waiting == 0; });
  }

  // Bytes that the processor has copied because memory is not registered.
  uint64_t detours() const {
    return copies_.bouncedBytes();
  }

  // An operation of `cuts.size()` calls; `work` has a part for each piece.
  void submit(const c10::intrusive_ptr<StagedWork>& work, Call* calls, const std::vector<Cut>& cuts) {
    std::vector<std::shared_ptr<Operation>> operations;
    Lane& lane = lanes_[Stager::lane(calls[0].args.kind)];
    for (size_t i = 0; i < cuts.size(); i++) {
      const bool fed = isFed(calls[i], work->size_);
      auto operation = std::make_shared<Operation>(work, std::move(calls[i]), cuts[i], fed);
      if (const c10::Device device = operation->device; !device.is_cpu()) {
        operation->streams = CopyStreams::of(device);
        operation->issued.record(c10::impl::VirtualGuardImpl(device.type()).getStream(device));
        if (&lane == &lanes_[0]) hazards_.add(operation, operation->call);
      }
      if (const auto comm = fed ? comm_() : nullptr) copies_.prepare(comm.get(), operation->device);
      // What need not come down first, and is behind nothing that must, keeps its place by itself.
      if (fed && lane.waiting == 0)
        give(flight(lane, operation));
      else
        operations.push_back(std::move(operation));
    }
    if (operations.empty()) return;
    {
      std::lock_guard<std::mutex> lock(mutex_);
      for (auto& operation : operations) {
        lane.waiting += operation->cut.pieces();
        lane.issued.push_back(std::move(operation));
      }
      news_ = true;
    }
    wake_.notify_one();
  }

  // Ends the thread once nothing is under way any more; the group must be gone or going.
  void stop(bool wait) {
    if (getpid() != process_) return; // a forked child has no such thread, and perhaps a locked mutex
    std::unique_lock<std::mutex> lock(mutex_);
    stopping_ = news_ = true;
    wake_.notify_one();
    if (!wait || insideDone || std::this_thread::get_id() == thread_) return;
    const auto ended = [&] { settled_.wait_for(lock, kDeviceTimeout, [this] { return ended_; }); };
    if (!Py_IsInitialized() || !PyGILState_Check()) return ended();
    lock.unlock();
    pybind11::gil_scoped_release noGil;
    lock.lock();
    ended();
    lock.unlock();
  }

 private:
  struct Operation : DeviceOperation {
    Operation(c10::intrusive_ptr<StagedWork> its, Call&& given, const Cut& cut, bool fed)
        : work(std::move(its)), call(std::move(given)), cut(cut), fed(fed) {
      device = call.device;
      name = call.name;
      timeout = work->getTimeout();
      deadline = steady_clock::now() + timeout;
    }
    const c10::intrusive_ptr<StagedWork> work;
    const Call call;
    const Cut cut;
    const bool fed;    // the core orders the copies
    uint64_t next = 0; // piece
  };

  // A piece on its way. It holds the operation's tensors and its own host memory until the device is done.
  struct Flight {
    std::shared_ptr<Stager> stager;
    std::shared_ptr<Operation> operation;
    Piece piece;
    Tensor memory;
    bool started = false; // the copies down are enqueued, if there are any
    StreamMarker copies;  // the last one enqueued
    std::exception_ptr error;
  };
  using Flights = std::deque<std::unique_ptr<Flight>>;

  // Collectives go in one order, messages in another: neither waits for the other.
  struct Lane {
    std::deque<std::shared_ptr<Operation>> issued; // not wholly cut yet
    std::atomic<size_t> waiting{0};                // pieces that the core does not have yet
    std::atomic<size_t> flying{0};                 // pieces under way
    Flights coming;                                // the thread's own

    bool busy() const {
      return !issued.empty() || flying > 0;
    }
  };

  void run(c10::Device device) {
    // After the last movement this looks again at once for a while: copies of small tensors take microseconds.
    constexpr auto kEager = std::chrono::microseconds(200), kPause = std::chrono::microseconds(50);
    auto moved = steady_clock::now();
    // A new thread is on device 0, where its first runtime call would create a context.
    c10::impl::VirtualGuardImpl(device.type()).uncheckedSetDevice(device);
    const CaptureModeGuard captureMode(device.type());
    Flights leaving;
    std::unique_lock<std::mutex> lock(mutex_);
    thread_ = std::this_thread::get_id();
    while (!stopping_ || lanes_[0].busy() || lanes_[1].busy() || copies_.busy()) {
      news_ = false;
      for (auto& flight : returning_) leaving.push_back(std::move(flight));
      returning_.clear();
      Flights completed = std::exchange(completed_, {});
      lock.unlock();
      for (auto& flight : completed) insideCallback([&] { finish(std::move(flight)); });
      bool any = copies_.advance();
      for (Lane& lane : lanes_) any |= advance(lane);
      while (!leaving.empty() && (leaving.front()->copies.reached() || leaving.front()->copies.deviceFailed())) {
        lanes_[lane(leaving.front()->operation->call.args.kind)].flying--;
        leaving.pop_front();
        any = true;
      }
      const auto now = steady_clock::now();
      if (any) moved = now;
      const bool polls = copies_.busy() || !leaving.empty() || !lanes_[0].coming.empty() || !lanes_[1].coming.empty();
      if (polls && !any && now - moved < kEager) std::this_thread::yield();
      lock.lock();
      const auto news = [this] { return news_; };
      if (any) continue;
      if (!polls)
        wake_.wait(lock, news);
      else if (now - moved >= kEager)
        wake_.wait_for(lock, kPause, news);
    }
    ended_ = true;
    settled_.notify_all();
  }

  // What has broken the group, if anything has.
  std::exception_ptr failure() const {
    const auto comm = comm_();
    if (!comm) return asException(FFR_ERR_ABORTED, "ffreduce: the process group was shut down");
    char text[1024];
    const ffr_status status = ffr_comm_error(comm.get(), text, sizeof text);
    return status == FFR_OK ? nullptr : asException(status, text);
  }

  // Whether anything moved.
  bool advance(Lane& lane) {
    bool any = false;
    while (auto operation = nextToCome(lane)) {
      // Messages are not limited: a receive may wait for one that is sent later. Nor is what fails anyway: pieces on a
      // device that hangs do not come back.
      if (&lane == &lanes_[0] && !operation->fed && lane.flying >= kPiecesInFlight && !failure()) break;
      lane.coming.push_back(bring(lane, operation));
      any = true;
    }
    for (auto& flight : lane.coming) {
      if (flight->started || flight->error) continue;
      if (!flight->operation->ready()) break;
      copyDown(*flight);
      any = true;
    }
    while (!lane.coming.empty() && here(*lane.coming.front())) {
      auto flight = std::move(lane.coming.front());
      lane.coming.pop_front();
      give(std::move(flight));
      std::lock_guard<std::mutex> lock(mutex_);
      if (--lane.waiting == 0) settled_.notify_all();
      any = true;
    }
    return any;
  }

  // The operation whose next piece comes next.
  std::shared_ptr<Operation> nextToCome(Lane& lane) {
    std::lock_guard<std::mutex> lock(mutex_);
    return lane.issued.empty() ? nullptr : lane.issued.front();
  }

  std::unique_ptr<Flight> flight(Lane& lane, const std::shared_ptr<Operation>& operation) {
    auto flight = std::make_unique<Flight>();
    flight->stager = shared_from_this();
    flight->operation = operation;
    lane.flying++;
    return flight;
  }

  // Takes the next piece of an operation.
  std::unique_ptr<Flight> bring(Lane& lane, const std::shared_ptr<Operation>& operation) {
    auto flight = this->flight(lane, operation);
    const uint64_t number = operation->next++;
    if (operation->next == operation->cut.pieces()) {
      std::lock_guard<std::mutex> lock(mutex_);
      lane.issued.pop_front();
    }
    flight->error = failure();
    flight->started = !operation->streams || operation->fed;
    if (!flight->started) flight->piece = operation->cut.piece(number);
    return flight;
  }

  static void copyDown(Flight& flight) {
    flight.started = true;
    try {
      const c10::Stream& stream = flight.operation->streams->down;
      const c10::StreamGuard guard(stream);
      flight.memory = pinned(flight.piece.bytes);
      copy(flight, flight.piece.down, stream, false);
    } catch (const std::exception&) {
      flight.error = std::current_exception();
    }
  }

  // Enqueues copies between the device and the piece's host memory.
  static void copy(Flight& flight, const std::vector<Stretch>& stretches, const c10::Stream& stream, bool up) {
    if (stretches.empty()) return;
    for (const Stretch& stretch : stretches) {
      const int64_t bytes = stretch.bytes;
      const Tensor there = deviceView(stretch.device, bytes, flight.operation->device);
      const Tensor here = flight.memory.narrow(0, stretch.at, bytes);
      if (up)
        there.copy_(here, true);
      else
        here.copy_(there, true);
    }
    flight.copies.record(stream);
  }

  // Whether a piece has come down, or never will.
  bool here(Flight& flight) {
    if (flight.error || (flight.started && flight.copies.reached())) return true;
    const Operation& operation = *flight.operation;
    if (flight.copies.deviceFailed() || operation.issued.deviceFailed()) {
      flight.error = operation.deviceError();
      return true;
    }
    const auto now = steady_clock::now();
    if (now < lookAgain_) return false;
    lookAgain_ = now + milliseconds(10);
    flight.error = failure();
    if (flight.error) return true;
    // A predecessor reports its own timeout, which names the missing rank.
    if (now < operation.deadline || !operation.predecessors.empty()) return false;
    flight.error = operation.timeoutError();
    return true;
  }

  void give(std::unique_ptr<Flight> flight) {
    const auto comm = comm_();
    const c10::intrusive_ptr<StagedWork> work = flight->operation->work;
    if (!comm)
      flight->error = failure();
    else if (flight->error)
      // The others must not wait for this rank.
      ffr_comm_abort(comm.get(), firstLineOf(flight->error).c_str());
    if (flight->error) return finish(std::move(flight));

    const Call& call = flight->operation->call;
    const bool fed = flight->operation->fed;
    std::vector<ffr_buf> in, out;
    ffr_args args = call.args;
    if (flight->operation->streams && !fed) {
      char* const memory = static_cast<char*>(flight->memory.data_ptr());
      for (const auto& part : flight->piece.in) in.push_back({memory + part.at, part.count});
      for (const auto& part : flight->piece.out) out.push_back({memory + part.at, part.count});
    } else {
      in = call.in;
      out = call.out;
    }
    args.in = in.data();
    args.in_n = in.size();
    args.out = out.data();
    args.out_n = out.size();
    args.timeout_ms = uint64_t(work->getTimeout().count());
    args.flags = 0;
    args.done = &Stager::done;
    args.done_ctx = flight.release();
    ffr_status status;
    std::string message;
    {
      std::lock_guard<std::mutex> lock(work->opsMutex_);
      ffr_op* op = nullptr;
      status = fed ? ffr_submit_on_device(comm.get(), &args, &Stager::order, args.done_ctx, &op)
                   : ffr_submit(comm.get(), &args, &op);
      if (status == FFR_OK)
        work->ops_.push_back(op);
      else
        message = lastError();
    }
    if (status == FFR_OK) return;
    flight.reset(static_cast<Flight*>(args.done_ctx));
    flight->error = asException(status, message);
    finish(std::move(flight));
  }

  // The core wants a copy: called with its locks held.
  static void order(void* context, const ffr_copy* copy) {
    const Flight& flight = *static_cast<const Flight*>(context);
    Stager& stager = *flight.stager;
    stager.copies_.request(flight.operation, *copy);
    {
      std::lock_guard<std::mutex> lock(stager.mutex_);
      stager.news_ = true;
    }
    stager.wake_.notify_one();
  }

  // Breaks the group off because of this rank's device.
  void abort(const std::exception_ptr& error) {
    if (const auto comm = comm_()) ffr_comm_abort(comm.get(), firstLineOf(error).c_str());
  }

  static void done(void* context, ffr_status status, const char* message) {
    std::unique_ptr<Flight> flight(static_cast<Flight*>(context));
    insideCallback([&] {
      if (status != FFR_OK) flight->error = asException(status, message);
      const auto stager = flight->stager;
      if (!streamsInUse) return stager->finish(std::move(flight));
      // CUDA may block this thread until a stream-ordered collective ends, which needs this thread.
      std::lock_guard<std::mutex> lock(stager->mutex_);
      stager->completed_.push_back(std::move(flight));
      stager->news_ = true;
      stager->wake_.notify_one();
    });
  }

  // The core is done with a piece: it goes up, if it may, and counts as a part of the operation.
  void finish(std::unique_ptr<Flight> flight) {
    const std::shared_ptr<Operation> operation = flight->operation;
    c10::OptionalStreamGuard guard;
    if (operation->streams) {
      try {
        guard.reset_stream(operation->streams->up);
        if (!flight->error && !operation->fed) copy(*flight, flight->piece.up, operation->streams->up, true);
      } catch (const std::exception&) {
        flight->error = std::current_exception();
      }
    }
    const std::exception_ptr error = flight->error;
    if (error) operation->failed = true;
    {
      std::lock_guard<std::mutex> lock(mutex_);
      returning_.push_back(std::move(flight));
      news_ = true;
    }
    wake_.notify_one();
    operation->work->endParts(1, error);
  }

  const std::function<std::shared_ptr<ffr_comm>()> comm_;
  const pid_t process_ = getpid();
  Hazards hazards_;
  CopyQueue copies_{[this](const std::exception_ptr& error) { abort(error); }};
  Lane lanes_[2];
  steady_clock::time_point lookAgain_; // at a piece that does not come down

  std::mutex mutex_; // what follows, and what is issued in the lanes
  std::condition_variable wake_, settled_;
  Flights returning_;
  Flights completed_; // by the core, for the thread to finish
  std::thread::id thread_;
  bool news_ = false, stopping_ = false, ended_ = false;
};

} // namespace firefly
