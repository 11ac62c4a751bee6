// What torch waits for: one or several operations of the core.
#pragma once

#include <c10/core/StreamGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <torch/csrc/distributed/c10d/Work.hpp>

#include <atomic>
#include <cstdio>
#include <memory>
#include <tuple>

#include "completions.h"
#include "errors.h"
#include "failure.h"
#include "shared.h"

namespace firefly {

using Future = c10::ivalue::Future;
using FuturePtr = c10::intrusive_ptr<Future>;

inline FuturePtr futureTensors(std::vector<c10::Device> devices) {
  return c10::make_intrusive<Future>(c10::ListType::create(c10::TensorType::get()), std::move(devices));
}

// True on a thread that is inside a callback of the core, which must not join the progress thread.
inline thread_local int insideDone = 0;

// A Work that ends by one call of complete(), on whatever thread. Who waits is woken there; futures, with what hangs on
// them, and hooks have threads of their own.
class BaseWork : public c10d::Work {
 public:
  BaseWork(int rank, c10d::OpType type, const char* title, const std::optional<Tensors>& inputs,
           std::shared_ptr<Shared> shared)
      : Work(rank, type, title, inputs), shared_(std::move(shared)), started_(steady_clock::now()) {}

  ~BaseWork() override {
    Completions::discard(std::make_tuple(std::move(results_), std::move(future_), std::move(outcome_)));
  }

  std::exception_ptr exception() const override {
    std::lock_guard<std::mutex> lock(mutex_);
    return exception_;
  }

  Tensors result() override {
    return results_;
  }

  milliseconds getTimeout() const { // virtual since torch 2.14
    return timeout_;
  }

#if FIREFLY_COMPLETION_HOOKS
  uint64_t getCompletionKey() const override {
    return key_;
  }
#elif FIREFLY_TORCH_SINCE(16)
  bool hasFutureResult() const override {
    return true;
  }

  float getDuration() const override {
    return duration_;
  }
#endif

  FuturePtr getFuture() override {
    return futureIn(future_, [this] { return futureTensors(devices_); }, &BaseWork::settle);
  }

  FuturePtr getFutureResult() override {
    // torch's flight recorder asks for every operation, without Python's lock, and is quick: small operations would feel a
    // thread for it. What a Python program hangs on its future may do anything.
    FuturePtr& slot = Py_IsInitialized() && PyGILState_Check() ? outcome_ : recorded_;
    return futureIn(slot, [] { return c10::make_intrusive<Future>(c10::AnyEnumType::get()); }, &BaseWork::report);
  }

 protected:
  void complete(std::exception_ptr error) {
    error_ = error;
    if (error) recordFailure();
    duration_ = std::chrono::duration<float, std::milli>(steady_clock::now() - started_).count();
#if FIREFLY_COMPLETION_HOOKS
    if (!error) shared_->hooks.completed(key_, duration_);
#endif
    finish(error);
    FuturePtr future, outcome, recorded;
    {
      std::lock_guard<std::mutex> lock(futureMutex_);
      complete_ = true;
      future = future_;
      outcome = outcome_;
      recorded = recorded_;
    }
    if (recorded && !error) report(*recorded);
    if (!future && !outcome && !error) return;
    std::optional<c10::Stream> stream; // which the future notes
    if (!devices_.empty()) stream = c10::impl::VirtualGuardImpl(devices_[0].type()).getStream(devices_[0]);
    const auto self = c10::intrusive_ptr<BaseWork>::reclaim_copy(this);
    // A callback of one future may wait for the other.
    if (outcome) Completions::run([self, outcome] { self->report(*outcome); });
    if (!future && !error) return;
    Completions::run([self, future, recorded, stream] {
      c10::OptionalStreamGuard guard;
      if (stream) guard.reset_stream(*stream);
      if (future) self->settle(*future);
      if (!self->error_) return;
      if (recorded) self->report(*recorded);
      // Wrong arguments harm nobody.
      if (is<c10::DistBackendError>(self->error_)) self->shared_->hooks.failed();
    });
  }

  // Waits for complete(), and throws what it was given. `what`, for the message of a time limit that
  // has run out; torch's "no limit" is 0.
  bool waitForCompletion(milliseconds timeout, const char* what) {
    std::unique_lock<std::mutex> lock(mutex_);
    const auto done = [this] { return completed_; };
    if (timeout == kNoTimeout)
      cv_.wait(lock, done);
    else if (!cv_.wait_for(lock, timeout, done))
      stillRunning(timeout, what);
    lock.unlock();
    std::exception_ptr error = exception();
    if (error) std::rethrow_exception(error);
    return true;
  }

  [[noreturn]] void stillRunning(milliseconds timeout, const char* what) const {
    C10_THROW_ERROR(
        DistBackendError,
        c10::str("ffreduce ", what, " on rank ", rank_, " is not complete after wait(", timeout.count(),
                 " ms); the operation is still running"));
  }

  // The memory that a failure leaves invalid.
  virtual std::span<const c10::Storage> written() const {
    return {};
  }

  std::shared_ptr<Shared> shared_;
  Tensors results_;
  milliseconds timeout_{0};
  std::vector<c10::Device> devices_; // of the results; none for host memory

 private:
  // Runs before any waiter wakes up. Rejected arguments and operations without outputs leave no invalid data.
  void recordFailure() const {
    if (results_.empty() || is<c10::ValueError>(error_) || is<c10::NotImplementedError>(error_)) return;
    if (shared_->closing && (opType_ == c10d::OpType::RECV || opType_ == c10d::OpType::RECVANYSOURCE)) return;
    Failure::record(firstLineOf(error_), !devices_.empty() && !shared_->aborted, written());
  }

  void settle(Future& future) {
    if (error_)
      future.setError(error_);
    else
      future.markCompleted(c10::IValue(results_));
  }

  void report(Future& outcome) {
    const auto result = !error_             ? c10d::WorkResult::SUCCESS
        : is<TimedOut>(error_) ? c10d::WorkResult::TIMEOUT
                               : c10d::WorkResult::COMM_ERROR;
    outcome.markCompleted(c10::IValue(static_cast<uint8_t>(result)));
  }

  // The future in `slot`, made when it is first asked for.
  template <typename Make>
  FuturePtr futureIn(FuturePtr& slot, Make make, void (BaseWork::*settle)(Future&)) {
    std::unique_lock<std::mutex> lock(futureMutex_);
    if (slot) return slot;
    const FuturePtr future = slot = make();
    const bool isLate = complete_;
    lock.unlock();
    if (isLate) (this->*settle)(*future);
    return future;
  }

#if FIREFLY_COMPLETION_HOOKS
  static inline std::atomic<uint64_t> next_{1};
  const uint64_t key_ = next_++;
#endif
  const steady_clock::time_point started_;
  std::exception_ptr error_; // this and the duration are written before complete_
  float duration_ = 0;       // in ms
  std::mutex futureMutex_;   // complete_ and the futures
  bool complete_ = false;
  FuturePtr future_, outcome_, recorded_;
};

// Runs `body` as the core's callback: nothing may be thrown into the core.
template <typename Body>
void insideCallback(Body body) {
  insideDone++;
  try {
    body();
  } catch (const std::exception& e) {
    // A callback that torch ran for us has thrown; there is no caller to give it to.
    fprintf(stderr, "ffreduce: a completion callback failed: %s\n", e.what());
  } catch (...) {
    fprintf(stderr, "ffreduce: a completion callback failed\n");
  }
  insideDone--;
}

// One or several operations of the core, of one kind: complete when all of them are.
class PartedWork : public BaseWork {
 public:
  PartedWork(int rank, c10d::OpType type, const char* title, const std::optional<Tensors>& inputs, int kind,
             size_t parts, std::shared_ptr<Shared> shared)
      : BaseWork(rank, type, title, inputs, std::move(shared)), kind_(kind), pending_(parts) {}

  ~PartedWork() override {
    letGo();
  }

 protected:
  friend class FireflyBackend;

  // Of inputs, once all is over. The thread that waits does it, so that their memory is free when it goes on.
  void letGo() {
    std::unique_lock<std::mutex> lock(errorMutex_);
    if (keep_.empty() && back_.empty() && storages_.empty()) return;
    auto held = std::make_tuple(std::exchange(keep_, {}), std::exchange(back_, {}), std::exchange(storages_, {}));
    lock.unlock();
    Completions::discard(std::move(held));
  }

  void endParts(size_t parts, std::exception_ptr error) {
    if (error) {
      std::lock_guard<std::mutex> lock(errorMutex_);
      if (!firstError_) firstError_ = error;
    }
    if (pending_.fetch_sub(parts) != parts) return;
    shared_->counters.ended(kind_);
    if (!extensions_.empty()) shared_->extensions.drop(extensions_);
    std::exception_ptr end = firstError_;
    try {
      if (!end) copyBack();
      if (!end) succeeding();
    } catch (const std::exception&) {
      end = std::current_exception();
    }
    complete(end);
  }

  // Runs once after all parts have succeeded, before any waiter wakes up.
  virtual void succeeding() {}

  std::span<const c10::Storage> written() const override {
    return std::span(storages_.begin(), storages_.size()).last(onlyReads_ ? 0 : results_.size());
  }

  const int kind_;
  bool onlyReads_ = false; // as the root of a broadcast does, although torch gets its tensor as a result
  std::vector<uint64_t> extensions_;
  Tensors keep_;
  // Of keep_ and the results. A tensor alone does not keep its memory, because `tensor.data = ...` replaces its storage.
  c10::SmallVector<c10::Storage, 2> storages_;
  std::vector<std::pair<Tensor, Tensor>> back_; // Call::back

 private:
  void copyBack() {
    if (back_.empty()) return;
    const at::AutoDispatchBelowADInplaceOrView notForAutograd; // as with what the core writes in place
    for (auto& [to, from] : back_) to.copy_(from);
  }

  std::atomic<size_t> pending_;
  std::mutex errorMutex_; // firstError_ until the last part; then keep_, back_ and storages_
  std::exception_ptr firstError_;
};

// An operation on host memory, which the core was given by the caller itself.
class FireflyWork : public PartedWork {
 public:
  using PartedWork::PartedWork;

  ~FireflyWork() override {
    for (ffr_op* op : ops_) ffr_op_free(op);
  }

  bool isCompleted() override {
    if (Work::isCompleted()) return true;
    for (ffr_op* op : ops_)
      if (ffr_op_test(op) == FFR_PENDING) return false;
    return Work::isCompleted();
  }

  bool wait(milliseconds timeout) override {
    if (!Work::isCompleted()) {
      const auto deadline = steady_clock::now() + timeout;
      for (ffr_op* op : ops_) {
        int64_t limit = -1;
        if (timeout != kNoTimeout)
          limit = std::max<int64_t>(
              0, std::chrono::duration_cast<milliseconds>(deadline - steady_clock::now()).count());
        if (ffr_op_wait(op, limit) == FFR_PENDING) stillRunning(timeout, kKindNames[kind_]);
      }
    }
    // The core's `done` has returned for every part, so this does not wait long.
    waitForCompletion(kNoTimeout, kKindNames[kind_]);
    letGo();
    return true;
  }

  int sourceRank() const override {
    TORCH_CHECK(!ops_.empty(), "ffreduce: the receive was never submitted, so it has no source rank");
    return ffr_op_source(ops_.front());
  }

  uint64_t getSequencenumber() const override {
    return ops_.empty() ? 0 : ffr_op_sequence(ops_.back());
  }

 private:
  friend class FireflyBackend;

  // Called by the core, exactly once per part, without the GIL and without a lock of its own.
  static void done(void* context, ffr_status status, const char* message) {
    auto work = c10::intrusive_ptr<FireflyWork>::reclaim(static_cast<FireflyWork*>(context));
    insideCallback([&] {
      work->endParts(1, status == FFR_OK ? nullptr : asException(status, message));
      work.reset(); // may be the last owner of a group
    });
  }

  std::vector<ffr_op*> ops_; // filled by the submitting thread before it hands the Work out
};

// What startCoalescing() ... endCoalescing() gathered: complete when all of it is.
class CoalescedWork : public c10d::Work {
 public:
  CoalescedWork(int rank, std::vector<c10::intrusive_ptr<c10d::Work>> works)
      : Work(rank, c10d::OpType::COALESCED), works_(std::move(works)) {}

  bool isCompleted() override {
    for (auto& work : works_)
      if (!work->isCompleted()) return false;
    return true;
  }

  bool isSuccess() const override {
    for (auto& work : works_)
      if (!work->isSuccess()) return false;
    return true;
  }

  std::exception_ptr exception() const override {
    for (auto& work : works_)
      if (auto error = work->exception()) return error;
    return nullptr;
  }

  bool wait(milliseconds timeout) override {
    const auto deadline = steady_clock::now() + timeout;
    for (auto& work : works_) {
      if (timeout == kNoTimeout)
        work->wait(kNoTimeout);
      else
        work->wait(std::max(
            milliseconds(1), std::chrono::duration_cast<milliseconds>(deadline - steady_clock::now())));
    }
    return true;
  }

  Tensors result() override {
    Tensors all;
    for (auto& work : works_)
      for (auto& tensor : work->result()) all.push_back(tensor);
    return all;
  }

  FuturePtr getFuture() override {
    std::vector<FuturePtr> parts;
    std::vector<c10::Device> devices;
    for (auto& work : works_) {
      parts.push_back(work->getFuture());
      devices.insert(devices.end(), parts.back()->devices().begin(), parts.back()->devices().end());
    }
    auto future = futureTensors(devices);
    auto left = std::make_shared<std::atomic<size_t>>(works_.size());
    auto self = c10::intrusive_ptr<CoalescedWork>::reclaim_copy(this);
    const auto end = [future, self] {
      if (auto error = self->exception()) return future->setError(error);
      // The future notes the current streams, which have waited for the last part alone.
      for (auto& work : self->works_) work->synchronize();
      future->markCompleted(c10::IValue(self->result()));
    };
    if (works_.empty()) end();
    for (auto& part : parts)
      part->addCallback([left, end](Future&) {
        if (left->fetch_sub(1) == 1) end();
      });
    return future;
  }

 private:
  const std::vector<c10::intrusive_ptr<c10d::Work>> works_;
};

} // namespace firefly
