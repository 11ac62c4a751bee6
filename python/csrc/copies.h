// Copies between device tensors and the node's shared memory. The core requests them piece by piece. This file enqueues
// them and polls until they complete.
//
// The shared memory is registered with the device, so copies need no CPU work. If registration fails, they go through a
// pinned bounce buffer.
//
// A copy is enqueued only when it can run at once: the host has seen the caller's stream reach the operation. The copy
// streams therefore never wait for another stream. They cannot be part of a deadlock, and all groups can share them.
#pragma once

#include <c10/core/Event.h>
#include <c10/core/StreamGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <dlfcn.h>

#include <cstring>
#include <deque>
#include <map>

#include "buffers.h"
#include "errors.h"

namespace firefly {

// Copies take milliseconds. Shutdown waits this long for them, and a device whose queries fail this long has failed.
constexpr std::chrono::seconds kDeviceTimeout(5);

// The two streams that carry all copies of a device: device to host ("down") and host to device ("up").
struct CopyStreams {
  c10::Stream down, up;

  static CopyStreams of(c10::Device device) {
    static std::mutex mutex;
    static auto* const streams = new std::map<c10::DeviceIndex, CopyStreams>; // used after static destructors
    std::lock_guard<std::mutex> lock(mutex);
    auto found = streams->find(device.index());
    if (found == streams->end()) {
      // High priority, because all ranks wait for these copies.
      const c10::impl::VirtualGuardImpl guard(device.type());
      const auto stream = [&] { return guard.getStreamFromGlobalPool(device, true); };
      found = streams->emplace(device.index(), CopyStreams{stream(), stream()}).first;
    }
    return found->second;
  }
};

// A position in a stream, polled by the host.
class StreamMarker {
 public:
  void record(const c10::Stream& stream) {
    event_.emplace(stream.device_type());
    event_->record(stream);
    reached_ = false;
  }

  // A query can fail, for example while another thread captures a graph. That counts as "not yet".
  bool reached() {
    try {
      reached_ = reached_ || event_->query();
      failingSince_ = {};
    } catch (const std::exception&) {
      if (failingSince_ == steady_clock::time_point{}) failingSince_ = steady_clock::now();
    }
    return reached_;
  }

  bool deviceFailed() const {
    return failingSince_ != steady_clock::time_point{} && steady_clock::now() - failingSince_ > kDeviceTimeout;
  }

 private:
  std::optional<c10::Event> event_;
  bool reached_ = true;
  steady_clock::time_point failingSince_{};
};

// A function of the device's runtime library, or null. torch loads the CUDA and ROCm runtimes with global symbols. Other
// devices may follow the same naming.
template <typename Function>
Function* runtimeFunction(c10::DeviceType type, const char* name) {
  std::string prefix = c10::DeviceTypeName(type, true);
  if (type == c10::DeviceType::CUDA && dlsym(RTLD_DEFAULT, "hipHostRegister")) prefix = "hip";
  return reinterpret_cast<Function*>(dlsym(RTLD_DEFAULT, (prefix + name).c_str()));
}

// Lets this thread use the device while another thread captures a graph. Select the device first: CUDA creates a context
// on the current one.
class CaptureModeGuard {
 public:
  explicit CaptureModeGuard(c10::DeviceType type)
      : exchange_(runtimeFunction<int(int*)>(type, "ThreadExchangeStreamCaptureMode")) {
    if (exchange_) exchange_(&mode_);
  }
  ~CaptureModeGuard() {
    if (exchange_) exchange_(&mode_);
  }
  CaptureModeGuard(const CaptureModeGuard&) = delete;

 private:
  int (*const exchange_)(int*);
  int mode_ = 1; // cudaStreamCaptureModeThreadLocal, then the previous mode
};

// A tensor that views device memory without owning it.
inline Tensor deviceView(void* memory, int64_t bytes, c10::Device device) {
  return at::for_blob(memory, {bytes})
      .target_device(device)
      .options(at::TensorOptions().dtype(at::kByte).device(device))
      .make_tensor();
}

inline Tensor pinned(int64_t bytes) {
  return at::empty({bytes}, at::TensorOptions().dtype(at::kByte).pinned_memory(true));
}

// The registration of a group's shared memory with the device runtime.
class HostRegistration {
 public:
  HostRegistration(ffr_comm* comm, c10::Device device)
      : device_(device), unregister_(runtimeFunction<int(void*)>(device.type(), "HostUnregister")) {
    const auto hostRegister = runtimeFunction<int(void*, size_t, unsigned)>(device.type(), "HostRegister");
    if (!hostRegister || !unregister_) {
      warn("its runtime has no such function");
      return;
    }
    const c10::DeviceGuard guard(device);
    const CaptureModeGuard captureMode(device.type());
    const ffr_status status = ffr_comm_device_memory(comm, &memory_);
    if (status != FFR_OK) throwLast(status);
    std::vector<ffr_buf> regions(ffr_memory_regions(memory_, nullptr, 0));
    ffr_memory_regions(memory_, regions.data(), regions.size());
    for (const ffr_buf& region : regions) {
      // 1 is cudaHostRegisterPortable: valid for all devices of this process.
      if (const int error = hostRegister(region.ptr, region.count, 1)) {
        // Otherwise the trainer's next kernel launch would report this error.
        if (const auto clearError = runtimeFunction<int()>(device.type(), "GetLastError")) clearError();
        warn(c10::str("error ", error, " for ", region.count, " bytes"));
        unregisterAll();
        return;
      }
      regions_.push_back(region.ptr);
    }
    complete_ = true;
  }

  ~HostRegistration() {
    unregisterAll();
    ffr_memory_free(memory_);
  }

  HostRegistration(const HostRegistration&) = delete;

  explicit operator bool() const {
    return complete_;
  }

 private:
  void warn(const std::string& cause) const {
    TORCH_WARN_ONCE(
        "ffreduce: cannot register shared memory with ", device_, ": ", cause,
        ". Copies go through pinned memory instead, which is slower");
  }

  void unregisterAll() {
    if (regions_.empty()) return;
    try {
      const c10::DeviceGuard guard(device_); // any thread may get here, also one that has no device yet
      for (void* region : regions_) unregister_(region);
    } catch (const std::exception&) {
      // The device has failed or its runtime has shut down. Its registrations are gone too.
    }
    regions_.clear();
  }

  const c10::Device device_;
  int (*const unregister_)(void*);
  ffr_memory* memory_ = nullptr;
  std::vector<void*> regions_;
  bool complete_ = false;
};

// The device side of an operation. It lives until its last copy has completed.
struct DeviceOperation {
  virtual ~DeviceOperation() = default;
  c10::Device device = at::kCPU;
  const char* name = "";
  milliseconds timeout{0};
  steady_clock::time_point deadline;
  std::optional<CopyStreams> streams; // none for host memory
  StreamMarker issued;                // on the caller's stream
  std::vector<std::weak_ptr<DeviceOperation>> predecessors; // earlier operations on the same memory
  std::atomic<bool> failed{false};

  // Whether its copies may start. Only the group's device thread calls this.
  bool ready() {
    std::erase_if(predecessors, [](const auto& earlier) { return earlier.expired(); });
    return predecessors.empty() && issued.reached();
  }

  std::exception_ptr deviceError() const {
    return asException(
        FFR_ERR_INTERNAL,
        c10::str("ffreduce ", name, ": cannot query the copies of ", device,
                 ": the device has failed. Look for an earlier device error or an Xid in the kernel log"));
  }

  std::exception_ptr timeoutError() const {
    return asException(
        FFR_ERR_TIMEOUT,
        c10::str("ffreduce ", name, ": ", device, " did not reach the operation within ", timeout.count(),
                 " ms: earlier kernels are still running or hang"));
  }
};

// The copies that the core has requested, in order for each direction. Any thread may call request(). The group's device
// thread calls advance().
class CopyQueue {
 public:
  using Abort = std::function<void(const std::exception_ptr&)>;
  explicit CopyQueue(Abort abort) : abort_(std::move(abort)) {}

  ~CopyQueue() {
    for (auto& copy : requested_) release(*copy);
  }

  // To be called before the core gets the first operation.
  void prepare(ffr_comm* comm, c10::Device device) {
    std::lock_guard<std::mutex> lock(mutex_);
    if (!registration_) registration_ = std::make_unique<HostRegistration>(comm, device);
  }

  void request(std::shared_ptr<DeviceOperation> operation, const ffr_copy& copy) {
    std::lock_guard<std::mutex> lock(mutex_);
    requested_.push_back(std::make_unique<Copy>(std::move(operation), copy));
  }

  // Enqueues the copies that can run and reports completed ones to the core. Returns whether anything changed.
  bool advance() {
    Copies requested;
    {
      std::lock_guard<std::mutex> lock(mutex_);
      requested.swap(requested_);
    }
    bool changed = !requested.empty();
    for (auto& copy : requested) waiting_[copy->request.up].push_back(std::move(copy));
    for (auto& waiting : waiting_)
      for (; !waiting.empty() && tryStart(waiting.front()); changed = true) waiting.pop_front();
    for (auto& running : running_)
      for (; !running.empty() && tryFinish(*running.front()); changed = true) running.pop_front();
    return changed;
  }

  // For the thread that calls advance().
  bool busy() const {
    return !waiting_[0].empty() || !waiting_[1].empty() || !running_[0].empty() || !running_[1].empty();
  }

  // Bytes that the CPU has copied between bounce buffers and shared memory.
  uint64_t bouncedBytes() const {
    return bouncedBytes_;
  }

 private:
  struct Copy {
    Copy(std::shared_ptr<DeviceOperation> operation, const ffr_copy& request)
        : operation(std::move(operation)), request(request) {}
    const std::shared_ptr<DeviceOperation> operation; // keeps the tensors alive
    ffr_copy request;
    Tensor bounce;
    StreamMarker end;
    steady_clock::time_point since = steady_clock::now(); // of the request, then of the start
    bool timedOut = false;

    // If other ranks used up the operation's timeout, the device still gets half of it.
    bool overdue() const {
      return steady_clock::now() >= std::max(operation->deadline, since + operation->timeout / 2);
    }
  };
  using Copies = std::deque<std::unique_ptr<Copy>>;

  // Returns true if the copy has started or never will.
  bool tryStart(std::unique_ptr<Copy>& copy) {
    DeviceOperation& operation = *copy->operation;
    if (operation.failed) {
      release(*copy);
    } else if (operation.ready()) {
      try {
        start(*copy);
        running_[copy->request.up].push_back(std::move(copy));
      } catch (const std::exception&) {
        fail(*copy, std::current_exception());
      }
    } else if (operation.issued.deviceFailed()) {
      fail(*copy, operation.deviceError());
    } else if (operation.predecessors.empty() && copy->overdue()) { // a predecessor reports its own timeout
      fail(*copy, operation.timeoutError());
    } else {
      return false;
    }
    return true;
  }

  void start(Copy& copy) {
    const ffr_copy& request = copy.request;
    const DeviceOperation& operation = *copy.operation;
    const c10::Stream& stream = request.up ? operation.streams->up : operation.streams->down;
    const c10::StreamGuard guard(stream);
    const int64_t bytes = request.bytes;
    const Tensor device = deviceView(request.device, bytes, operation.device);
    Tensor host;
    if (*registration_) {
      host = at::from_blob(request.host, {bytes}, at::kByte);
    } else {
      host = copy.bounce = pinned(bytes);
      if (request.up) bounce(host.data_ptr(), request.host, bytes);
    }
    request.up ? device.copy_(host, true) : host.copy_(device, true);
    copy.end.record(stream);
    copy.since = steady_clock::now();
    if (request.up) ffr_copy_enqueued(request.ticket);
    if (request.up && copy.bounce.defined()) release(copy);
  }

  // Returns true if the copy has completed or never will.
  bool tryFinish(Copy& copy) {
    if (copy.end.reached()) {
      if (copy.request.ticket && copy.bounce.defined())
        bounce(copy.request.host, copy.bounce.data_ptr(), copy.request.bytes);
      release(copy);
      return true;
    }
    if (copy.end.deviceFailed()) {
      fail(copy, copy.operation->deviceError());
      return true;
    }
    if (!copy.request.up && !copy.timedOut && copy.overdue()) {
      copy.timedOut = true;
      abort_(copy.operation->timeoutError());
    }
    return false; // the device may still write to the slot
  }

  void bounce(void* to, const void* from, size_t bytes) {
    memcpy(to, from, bytes);
    bouncedBytes_ += bytes;
  }

  void fail(Copy& copy, const std::exception_ptr& error) {
    abort_(error);
    release(copy);
  }

  static void release(Copy& copy) {
    ffr_copy_ended(std::exchange(copy.request.ticket, nullptr));
  }

  const Abort abort_;
  std::mutex mutex_; // requested_, and registration_ until it is set
  Copies requested_;
  std::unique_ptr<HostRegistration> registration_;
  Copies waiting_[2], running_[2]; // down and up; used by the device thread only
  std::atomic<uint64_t> bouncedBytes_{0};
};

} // namespace firefly
