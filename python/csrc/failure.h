// The process-wide record of a failed collective.
//
// A failed collective leaves its output tensors partly written. Their storages are locked, so that torch raises at any
// access, and firefly.checkpoint refuses to save at all. A failure on device tensors also breaks the process's other groups
// and makes shutdown raise, because kernels that were enqueued earlier or on other streams may have used the tensors.
#pragma once

#include <c10/core/Storage.h>
#include <unistd.h>

#include <atomic>
#include <cstdio>
#include <mutex>
#include <optional>
#include <set>
#include <span>
#include <string>
#include <utility>

namespace firefly {

class Failure {
 public:
  static void record(const std::string& cause, bool breaksGroups, std::span<const c10::Storage> outputs = {}) {
    State& all = state();
    std::lock_guard<std::mutex> lock(all.mutex);
    if (!all.cause) all.cause = cause;
    // Each is locked only once, because another thread may be reading its message.
    for (const c10::Storage& storage : outputs)
      if (const auto [output, isNew] = all.outputs.insert(storage.getWeakStorageImpl()); isNew) setLocked(*output, true);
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
    for (const WeakStorage& output : std::exchange(all.outputs, {})) setLocked(output, false);
    all.cause.reset();
    all.lastBrokenGroup = 0;
    all.raiseAtShutdown = false;
  }

  // A checkpoint is loaded into the outputs while they are unlocked.
  static void setOutputsLocked(bool locked) {
    std::lock_guard<std::mutex> lock(state().mutex);
    for (const WeakStorage& output : state().outputs) setLocked(output, locked);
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
  using WeakStorage = c10::weak_intrusive_ptr<c10::StorageImpl>;

  // A weak pointer keeps the object, though not its data. Making it a strong one could wait for the GIL.
  static void setLocked(const WeakStorage& output, bool locked) {
    c10::StorageImpl* const storage = output._unsafe_get_target();
    if (!locked) return storage->clear_data_ptr_access_error_msg_();
    // Despite its name, this keeps the data.
    storage->release_data_and_set_meta_custom_data_ptr_error_msg_(
        "cannot use this tensor: a collective failed to write it, so its values are invalid. Restart from a "
        "checkpoint, or call firefly.clear_failure() and then restore or recompute the tensor. Cause: " + *state().cause);
  }

  struct State {
    std::mutex mutex;
    std::optional<std::string> cause;
    std::set<WeakStorage> outputs;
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
