// Who holds the core's group, and when it is destroyed.
#pragma once

#include <Python.h>
#include <pybind11/pybind11.h>

#include <algorithm>
#include <memory>
#include <mutex>
#include <thread>
#include <vector>

#include "streamed.h"

namespace firefly {

namespace py = pybind11;

inline void destroyComm(ffr_comm* comm) {
  if (insideDone) { // joins the progress thread, which may be this one
    Completions::run([comm] { ffr_comm_destroy(comm); }); // the exit waits for this
  } else if (Py_IsInitialized() && PyGILState_Check()) {
    py::gil_scoped_release noGil;
    ffr_comm_destroy(comm);
  } else {
    ffr_comm_destroy(comm);
  }
}

// A call takes a reference for its time, so that shutdown() from another thread destroys the group
// only after it.
class Holder : public std::enable_shared_from_this<Holder> {
 public:
  Holder(ffr_comm* comm, std::shared_ptr<Shared> shared) : shared_(std::move(shared)), comm_(comm, destroyComm) {}

  ~Holder() {
    if (stager_) stager_->stop(false);
  }

  std::shared_ptr<ffr_comm> get() {
    std::lock_guard<std::mutex> guard(mutex_);
    return comm_;
  }

  // The carrier of device tensors. The first call with an accelerator creates it.
  std::shared_ptr<Stager> stager(c10::Device device = at::kCPU) {
    std::lock_guard<std::mutex> guard(mutex_);
    if (!stager_ && !device.is_cpu()) {
      stager_ = std::make_shared<Stager>([weak = weak_from_this()] {
        const auto holder = weak.lock();
        return holder ? holder->get() : nullptr;
      });
      stager_->start(device);
    }
    return stager_;
  }

  // Null unless the group's collectives on this device are stream-ordered. The first call with `decides` settles that.
  std::shared_ptr<Streamer> streamer(c10::Device device, bool decides) {
    if (decides)
      std::call_once(streamerChosen_, [&] {
        const auto comm = get();
        auto created = comm ? Streamer::create(comm.get(), device) : nullptr;
        std::lock_guard<std::mutex> guard(mutex_);
        streamer_ = std::move(created);
      });
    std::lock_guard<std::mutex> guard(mutex_);
    return streamer_ && streamer_->device() == device ? streamer_ : nullptr;
  }

  uint64_t streamedCollectives() {
    std::lock_guard<std::mutex> guard(mutex_);
    return streamer_ ? streamer_->collectives() : 0;
  }

  // Before the end: returns when all that was submitted is complete, the group is broken, or `limit` has passed.
  void finish(milliseconds limit) {
    const auto comm = get();
    if (!comm) return;
    std::optional<py::gil_scoped_release> noGil; // which callbacks may need
    if (Py_IsInitialized() && PyGILState_Check()) noGil.emplace();
    const auto until = steady_clock::now() + limit;
    // The core does not know of steps that are still to come: of pieces on a device, of a sparse sum.
    const auto stager = this->stager();
    const auto busy = [&] { return shared_->counters.givesMore() || (stager && stager->busy()); };
    while (busy() && ffr_comm_error(comm.get(), nullptr, 0) == FFR_OK && steady_clock::now() < until)
      std::this_thread::sleep_for(milliseconds(1));
    // A receive that nobody serves is no fault now.
    if (ffr_comm_error(comm.get(), nullptr, 0) == FFR_OK) shared_->hooks.ending();
    shared_->closing = true;
    const auto left = std::chrono::duration_cast<milliseconds>(until - steady_clock::now());
    ffr_comm_finish(comm.get(), std::max<int64_t>(1, left.count()));
  }

  void drop() {
    std::lock_guard<std::mutex> turn(dropMutex_); // a second drop() returns after the first
    std::shared_ptr<ffr_comm> last;
    {
      std::lock_guard<std::mutex> guard(mutex_);
      last.swap(comm_);
    }
    last.reset();
    std::unique_lock<std::mutex> guard(mutex_);
    streamer_.reset();
    guard.unlock();
    if (const auto stager = this->stager()) stager->stop(true);
  }

 private:
  const std::shared_ptr<Shared> shared_;
  std::mutex dropMutex_, mutex_;
  std::shared_ptr<ffr_comm> comm_;
  std::shared_ptr<Stager> stager_;
  std::once_flag streamerChosen_;
  std::shared_ptr<Streamer> streamer_;
};

// All groups of the process.
class Live {
 public:
  static void add(const std::shared_ptr<Holder>& holder) {
    std::lock_guard<std::mutex> guard(mutex());
    auto& all = holders();
    all.erase(std::remove_if(all.begin(), all.end(), [](auto& weak) { return weak.expired(); }), all.end());
    all.push_back(holder);
  }

  // Before a stream-ordered collective. CUDA can block all enqueuing until that collective ends, so no earlier operation
  // of any group may still need a copy to be enqueued: a peer could be waiting for it.
  static void awaitBlockingCopies() {
    std::unique_lock<std::mutex> guard(mutex());
    const auto all = holders();
    guard.unlock();
    for (auto& weak : all)
      if (const auto holder = weak.lock())
        if (const auto stager = holder->stager()) stager->awaitIdle();
  }

  // Before the interpreter goes: a progress thread must not ask for the GIL of a finalized one.
  static void shutdown() {
    std::vector<std::weak_ptr<Holder>> all;
    {
      std::lock_guard<std::mutex> guard(mutex());
      all.swap(holders());
    }
    for (auto& weak : all)
      if (auto holder = weak.lock()) {
        // Nobody has said that the group ends: what others wait for is given to them if that is soon.
        holder->finish(std::chrono::seconds(2));
        holder->drop();
      }
    Completions::finish(std::chrono::seconds(5));
  }

 private:
  static std::mutex& mutex() {
    static std::mutex it;
    return it;
  }
  // Never destroyed: groups may end after static destructors have run.
  static std::vector<std::weak_ptr<Holder>>& holders() {
    static auto* const all = new std::vector<std::weak_ptr<Holder>>;
    return *all;
  }
};

} // namespace firefly
