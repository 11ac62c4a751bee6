// Devices and streams of the stand-in. A stream is a queue of tasks with a thread that runs them in order.
#pragma once

#include <cuda_runtime_api.h>

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstdio>
#include <cstdlib>
#include <deque>
#include <functional>
#include <mutex>
#include <random>
#include <set>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "launch.h"

namespace standin {

constexpr size_t kMaxQueuedTasks = 1024;

using Lock = std::unique_lock<std::mutex>;
using Stream = CUstream_st;

// The point at which a stream has completed `tasks` tasks. The default has always been reached.
struct Position {
  Stream* stream = nullptr;
  uint64_t tasks = 0;

  bool reached() const;
};

// A 32-bit word of cuStreamWaitValue32 or cuStreamWriteValue32.
struct Word {
  uint32_t* address = nullptr;
  uint32_t value = 0;

  bool reached() const {
    return !address || int32_t(__atomic_load_n(address, __ATOMIC_ACQUIRE) - value) >= 0;
  }
};

struct Task {
  std::function<void()> body;
  Position awaitedEvent, predecessor; // the latter with one queue
  Word awaitedWord, writtenWord;
};

} // namespace standin

struct CUstream_st {
  int device, priority, number;
  std::deque<standin::Task> tasks; // the first one is running
  std::condition_variable wake;
  uint64_t enqueued = 0;
  std::atomic<uint64_t> completed{0};
};

namespace standin {

inline bool Position::reached() const {
  return !stream || stream->completed >= tasks;
}

class Streams {
 public:
  // The first error of any task. As in CUDA, it is permanent.
  std::atomic<cudaError_t> error{cudaSuccess};
  // Whether host threads spin while they wait, as they do by default in CUDA. Off here to spare the test machine.
  std::atomic<bool> spin{false};
  // Whether a device runs the tasks of all of its streams in enqueue order.
  std::atomic<bool> oneQueue{false};

  Stream* create(int device, int priority) {
    Lock lock(mutex_);
    all_.push_back(new Stream{device, priority, int(all_.size())});
    return all_.back();
  }

  // Resolves the handles of the default stream.
  Stream* find(cudaStream_t handle, int device) {
    if (handle && handle != cudaStreamLegacy && handle != cudaStreamPerThread) return handle;
    std::call_once(devices_[device].defaultCreated, [&] { devices_[device].defaultStream = create(device, 0); });
    return devices_[device].defaultStream;
  }

  // A full queue blocks the caller, and with it every thread that enqueues on this device.
  Position enqueue(Stream* stream, Task task) {
    Lock context(devices_[stream->device].context), lock(mutex_);
    progress_.wait(lock, [&] { return stream->tasks.size() < kMaxQueuedTasks; });
    const Position latest = std::exchange(devices_[stream->device].latest, {stream, stream->enqueued + 1});
    if (oneQueue) task.predecessor = latest;
    stream->tasks.push_back(std::move(task));
    if (stream->enqueued == 0) std::thread([this, stream] { run(*stream); }).detach();
    stream->wake.notify_one();
    return {stream, ++stream->enqueued};
  }

  Position end(Stream* stream) {
    Lock context(devices_[stream->device].context), lock(mutex_);
    return {stream, stream->enqueued};
  }

  cudaError_t wait(Position position) {
    while (spin && !position.reached()) {}
    Lock lock(mutex_);
    progress_.wait(lock, [&] { return position.reached(); });
    return error;
  }

  cudaError_t drain(int device) {
    for (const Position& position : ends(device)) wait(position);
    return error;
  }

  // Lazy loading: the first launch of a kernel waits until the device is idle, and no thread can enqueue meanwhile.
  void load(int device, const std::string& kernel) {
    Lock context(devices_[device].context);
    if (devices_[device].kernels.insert(kernel).second) drain(device);
  }

  // From now on, a quarter of the tasks are delayed by up to `maxMicroseconds`.
  void setDelays(uint64_t seed, int maxMicroseconds) {
    Lock lock(mutex_);
    seed_ = seed;
    maxDelay_ = maxMicroseconds;
  }

  // Keeps tasks from running while the process destroys torch.
  void stop() {
    Lock lock(mutex_);
    stopped_ = true;
    progress_.wait_for(lock, std::chrono::seconds(1), [&] { return running_ == 0; });
  }

  void fail(cudaError_t code, const std::string& message) {
    cudaError_t none = cudaSuccess;
    if (error.compare_exchange_strong(none, code)) fprintf(stderr, "CUDA stand-in: %s\n", message.c_str());
  }

 private:
  struct Device {
    std::mutex context; // taken before mutex_
    std::set<std::string> kernels;
    std::once_flag defaultCreated;
    Stream* defaultStream = nullptr;
    Position latest;
  };

  std::vector<Position> ends(int device) {
    Lock lock(mutex_);
    std::vector<Position> positions;
    for (Stream* stream : all_)
      if (stream->device == device) positions.push_back({stream, stream->enqueued});
    return positions;
  }

  void run(Stream& stream) {
    Lock lock(mutex_);
    while (true) {
      stream.wake.wait(lock, [&] { return !stream.tasks.empty() && !stopped_; });
      Task& task = stream.tasks.front();
      progress_.wait(lock, [&] { return task.awaitedEvent.reached() && task.predecessor.reached(); });
      while (!task.awaitedWord.reached() && !error) {
        reportCycle(stream);
        progress_.wait_for(lock, std::chrono::microseconds(300));
      }
      const auto pause = delay(stream);
      running_++;
      lock.unlock();
      std::this_thread::sleep_for(pause);
      execute(task);
      lock.lock();
      running_--;
      stream.tasks.pop_front();
      stream.completed++;
      progress_.notify_all();
    }
  }

  void execute(Task& task) {
    try {
      if (task.body && !error) task.body();
    } catch (const std::exception& exception) {
      fail(cudaErrorAssert, std::string("a kernel failed: ") + exception.what());
    }
    task.body = nullptr;
    if (const Word& word = task.writtenWord; word.address) __atomic_store_n(word.address, word.value, __ATOMIC_RELEASE);
  }

  // Depends only on the seed and the task's position, so that a seed can be replayed.
  std::chrono::microseconds delay(const Stream& stream) const {
    if (!maxDelay_) return {};
    std::mt19937_64 random(seed_ * 1'000'003 + stream.number * 10'007 + stream.completed);
    return std::chrono::microseconds(random() % 4 ? 0 : random() % maxDelay_);
  }

  // The stream that must advance before `stream` can, or null.
  Stream* blocker(const Stream& stream) const {
    if (stream.tasks.empty()) return nullptr;
    const Task& task = stream.tasks.front();
    if (!task.awaitedEvent.reached()) return task.awaitedEvent.stream;
    if (task.awaitedWord.reached()) return nullptr;
    for (Stream* other : all_)
      for (const Task& queued : other->tasks)
        if (queued.writtenWord.address == task.awaitedWord.address) return other;
    return nullptr;
  }

  // An event can only refer to earlier work, so every cycle contains a wait for a word. The error ends those waits.
  void reportCycle(const Stream& first) {
    std::string path = "stream " + std::to_string(first.number);
    const Stream* stream = &first;
    for (size_t hops = 0; hops < all_.size() && (stream = blocker(*stream)); hops++) {
      path += " -> stream " + std::to_string(stream->number);
      if (stream == &first) return fail(cudaErrorLaunchTimeout, "deadlock: streams wait in a cycle: " + path);
    }
  }

  Device devices_[kDevices];
  std::mutex mutex_; // all streams, and what follows
  std::condition_variable progress_;
  std::vector<Stream*> all_;
  uint64_t seed_ = 0;
  int maxDelay_ = 0, running_ = 0;
  bool stopped_ = false;
};

} // namespace standin
