// Threads for future callbacks and torch's hooks. These may wait for other operations, run for long or need the GIL, so
// they must not run on a group's progress thread.
#pragma once

#include <Python.h>
#include <pthread.h>
#include <unistd.h>

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstdio>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <set>
#include <thread>
#include <utility>
#include <vector>

namespace firefly {

class Completions {
 public:
  // Starts a thread if none is idle, because a task may wait for a later task.
  static void run(std::function<void()> task) {
    Completions& all = instance();
    std::unique_lock<std::mutex> lock(all.mutex_);
    all.tasks_.push_back(std::move(task));
    all.unfinished_++;
    if (all.idle_ && all.tasks_.size() == 1) {
      all.wake_.notify_one();
      return;
    }
    std::thread([&all] { all.work(); }).detach();
  }

  // Releases tensors or their owners. Freeing a tensor that has a Python object needs the GIL, which progress threads
  // must not wait for.
  template <typename Held>
  static void discard(Held held) {
    if (isCompletionThread_ || !Py_IsInitialized() || PyGILState_GetThisThreadState()) return;
    Completions& all = instance();
    {
      std::lock_guard<std::mutex> lock(all.mutex_);
      all.discarded_.push_back(std::make_shared<Held>(std::move(held)));
      if (std::exchange(all.clearing_, true)) return;
    }
    run([&all] { all.clear(); });
  }

  // Waits for all tasks, at most for `limit`, and then raises SystemExit in those that run Python code. To be called
  // without the GIL before the interpreter exits. From then on, Python ends a thread that asks for the GIL by unwinding its
  // stack, and that aborts the process in torch's frames.
  static void finish(std::chrono::seconds limit) {
    Completions& all = instance();
    const auto isFinished = [&] { return all.unfinished_ == 0; };
    std::unique_lock<std::mutex> lock(all.mutex_);
    if (all.ended_.wait_for(lock, limit, isFinished)) return;
    const auto threads = all.busyThreads_;
    lock.unlock();
    fprintf(stderr, "ffreduce: interrupting a future's callback that still runs at exit; wait for the future first\n");
    const PyGILState_STATE gil = PyGILState_Ensure();
    for (const unsigned long thread : threads) PyThreadState_SetAsyncExc(thread, PyExc_SystemExit);
    PyGILState_Release(gil);
    lock.lock();
    all.ended_.wait_for(lock, limit, isFinished);
  }

 private:
  // Never destroyed, because its threads may outlive static destructors. A forked child gets a new instance.
  static Completions& instance() {
    static std::atomic<Completions*> current{new Completions};
    Completions* known = current.load();
    if (known->process_ == getpid()) return *known;
    auto* const fresh = new Completions;
    if (current.compare_exchange_strong(known, fresh)) return *fresh;
    delete fresh;
    return *known;
  }

  void clear() {
    while (true) {
      std::vector<std::shared_ptr<void>> batch; // destroyed after the lock is released
      std::lock_guard<std::mutex> lock(mutex_);
      batch.swap(discarded_);
      clearing_ = !batch.empty();
      if (!clearing_) return;
    }
  }

  void work() {
    isCompletionThread_ = true;
    const auto thread = static_cast<unsigned long>(pthread_self()); // as Python identifies it
    std::unique_lock<std::mutex> lock(mutex_);
    while (true) {
      if (tasks_.empty()) {
        if (idle_) return; // one idle thread is enough
        idle_ = true;
        const bool woken = wake_.wait_for(lock, std::chrono::seconds(1), [this] { return !tasks_.empty(); });
        idle_ = false;
        if (!woken) return;
      }
      auto task = std::move(tasks_.front());
      tasks_.pop_front();
      busyThreads_.insert(thread);
      lock.unlock();
      try {
        task();
      } catch (const std::exception& e) {
        // There is no caller to rethrow to.
        fprintf(stderr, "ffreduce: a completion callback failed: %s\n", e.what());
      } catch (...) {
        fprintf(stderr, "ffreduce: a completion callback failed\n");
      }
      task = nullptr; // outside the lock: its captures may need the GIL
      lock.lock();
      busyThreads_.erase(thread);
      if (--unfinished_ == 0) ended_.notify_all();
    }
  }

  static inline thread_local bool isCompletionThread_ = false;
  const pid_t process_ = getpid();
  std::mutex mutex_;
  std::condition_variable wake_, ended_;
  std::deque<std::function<void()>> tasks_;
  std::vector<std::shared_ptr<void>> discarded_;
  std::set<unsigned long> busyThreads_;
  bool idle_ = false, clearing_ = false;
  size_t unfinished_ = 0;
};

} // namespace firefly
