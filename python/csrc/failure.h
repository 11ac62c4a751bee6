// The process-wide record of a failed collective.
//
// A failed collective leaves its output tensors partly written. firefly.checkpoint refuses to save while a failure is
// recorded. A failure on device tensors also breaks the process's other groups and makes shutdown raise, because kernels
// that were enqueued earlier or on other streams may have used the tensors.
#pragma once

#include <unistd.h>

#include <atomic>
#include <cstdio>
#include <mutex>
#include <optional>
#include <string>
#include <utility>

namespace firefly {

class Failure {
 public:
  static void record(const std::string& cause, bool breaksGroups) {
    State& all = state();
    std::lock_guard<std::mutex> lock(all.mutex);
    if (!all.cause) all.cause = cause;
    if (!breaksGroups) return;
    if (!all.lastBrokenGroup) all.raiseAtShutdown = true;
    all.lastBrokenGroup = all.groups.load();
  }

  // For a failed stream-ordered collective. Kernels that use its output are enqueued already, and the program may be
  // waiting to copy and save their results. No exception can stop that, so the process ends, as it does with NCCL.
  [[noreturn]] static void endProcess(const std::string& cause) {
    dprintf(STDERR_FILENO, "ffreduce: %s\nffreduce: exiting with 1, so that the invalid output is not used. To get an "
            "exception instead, unset FIREFLY_REDUCE_STREAMS\n", cause.c_str());
    _exit(1);
  }

  // The first failure since clear().
  static std::optional<std::string> cause() {
    std::lock_guard<std::mutex> lock(state().mutex);
    return state().cause;
  }

  static void clear() {
    State& all = state();
    std::lock_guard<std::mutex> lock(all.mutex);
    all.cause.reset();
    all.lastBrokenGroup = 0;
    all.raiseAtShutdown = false;
  }

  // The number of a new group. Groups that are formed after a failure work, so that survivors can recover.
  static uint64_t nextGroup() {
    return ++state().groups;
  }

  static bool breaks(uint64_t group) {
    return group <= state().lastBrokenGroup.load();
  }

  // True only once. An exception interrupts torch's cleanup, which a second destroy_process_group() must complete.
  static bool raisesAtShutdown(uint64_t group) {
    std::lock_guard<std::mutex> lock(state().mutex);
    return breaks(group) && std::exchange(state().raiseAtShutdown, false);
  }

 private:
  struct State {
    std::mutex mutex;
    std::optional<std::string> cause;
    std::atomic<uint64_t> groups{0}, lastBrokenGroup{0};
    bool raiseAtShutdown = false;
  };

  // Never destroyed: operations may fail after static destructors have run.
  static State& state() {
    static auto* const state = new State;
    return *state;
  }
};

} // namespace firefly
