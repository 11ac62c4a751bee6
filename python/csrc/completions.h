// Threads for what hangs on the end of an operation and is not ours: callbacks of futures, torch's hooks. It may wait for
// other operations, take long, or need Python's lock, so it must not run on a group's progress thread.
#pragma once

#include <Python.h>
#include <unistd.h>

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstdio>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <thread>
#include <utility>
#include <vector>

namespace firefly {

class Completions {
 public:
  // A task that waits for another one never keeps it from running: where no thread is free, one is made.
  static void run(std::function<void()> task) {
    Completions& all = ofThisProcess();
    std::unique_lock<std::mutex> lock(all.mutex_);
    all.tasks_.push_back(std::move(task));
    all.unfinished_++;
    if (all.idle_ && all.tasks_.size() == 1) {
      all.news_.notify_one();
      return;
    }
    std::thread([&all] { all.work(); }).detach();
  }

  // Lets go of tensors, or of what holds some. To free one that Python knows takes Python's lock, which threads that
  // move a group must not wait for.
  template <typename Held>
  static void discard(Held held) {
    if (isOurs_ || !Py_IsInitialized() || PyGILState_GetThisThreadState()) return;
    Completions& all = ofThisProcess();
    {
      std::lock_guard<std::mutex> lock(all.mutex_);
      all.discarded_.push_back(std::make_shared<Held>(std::move(held)));
      if (std::exchange(all.clearing_, true)) return;
    }
    run([&all] { all.clear(); });
  }

  // Before the interpreter goes: returns when all that was begun has ended, or after `limit`.
  static void finish(std::chrono::seconds limit) {
    Completions& all = ofThisProcess();
    std::unique_lock<std::mutex> lock(all.mutex_);
    all.ended_.wait_for(lock, limit, [&] { return all.unfinished_ == 0; });
  }

 private:
  // Never destroyed, since its threads may outlast static destructors. A forked child has none of them, and begins anew.
  static Completions& ofThisProcess() {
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
      std::vector<std::shared_ptr<void>> some; // goes after the lock
      std::lock_guard<std::mutex> lock(mutex_);
      some.swap(discarded_);
      clearing_ = !some.empty();
      if (!clearing_) return;
    }
  }

  void work() {
    isOurs_ = true;
    std::unique_lock<std::mutex> lock(mutex_);
    while (true) {
      if (tasks_.empty()) {
        if (idle_) return; // one is enough to rest
        idle_ = true;
        const bool asked = news_.wait_for(lock, std::chrono::seconds(1), [this] { return !tasks_.empty(); });
        idle_ = false;
        if (!asked) return;
      }
      auto task = std::move(tasks_.front());
      tasks_.pop_front();
      lock.unlock();
      try {
        task();
      } catch (const std::exception& e) {
        // A callback that torch ran for us has thrown; there is no caller to give it to.
        fprintf(stderr, "ffreduce: a completion callback failed: %s\n", e.what());
      } catch (...) {
        fprintf(stderr, "ffreduce: a completion callback failed\n");
      }
      task = nullptr; // not under the lock: what it holds may need Python's
      lock.lock();
      if (--unfinished_ == 0) ended_.notify_all();
    }
  }

  static inline thread_local bool isOurs_ = false;
  const pid_t process_ = getpid();
  std::mutex mutex_;
  std::condition_variable news_, ended_;
  std::deque<std::function<void()>> tasks_;
  std::vector<std::shared_ptr<void>> discarded_;
  bool idle_ = false, clearing_ = false;
  size_t unfinished_ = 0;
};

} // namespace firefly
