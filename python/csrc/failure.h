// The process-wide record of a failed collective.
//
// A failed collective leaves its output tensors partly written. firefly.checkpoint refuses to save while a failure is
// recorded. A failure on device tensors also breaks the process's other groups and makes shutdown raise, because kernels
// that were enqueued earlier or on other streams may have used the tensors.
#pragma once

#include <unistd.h>

#include <atomic>
#include <cstdio>
#include <cstdlib>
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

  // A stream-ordered collective has failed, and no call is waiting to raise that. The process must not exit with 0.
  static void markUnraised(const std::string& cause) {
    static const int registered = on_exit(failAtExit, nullptr);
    if (!state().unraisedIn.exchange(getpid()) || registered != 0) fprintf(stderr, "ffreduce: %s\n", cause.c_str());
  }

  static void markRaised() {
    state().unraisedIn = 0;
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
    all.unraisedIn = 0;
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
    std::atomic<pid_t> unraisedIn{0};
  };

  static void failAtExit(int status, void*) {
    if (status != 0 || state().unraisedIn != getpid()) return;
    fputs("ffreduce: exiting with 1, because results computed since the failed collective are invalid\n", stderr);
    fflush(nullptr);
    _exit(1);
  }

  // Never destroyed: operations may fail after static destructors have run.
  static State& state() {
    static auto* const state = new State;
    return *state;
  }
};

} // namespace firefly
