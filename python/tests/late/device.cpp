// `late`: a device for tests whose memory is host memory, and which does nothing before somebody waits for
// it. What is enqueued on a stream runs when a later point of that stream is waited for, or one of another
// stream behind an event. So a dependency that is missing shows every time: the copy or the kernel that it
// should have forced has not run, and the data are old.
//
// Polling an event is waiting for it, with one exception: the newest copy from the host to the device stays
// where it is until somebody really waits. A program that polls by the way does not hide that it forgot to wait.
//
// Memory that is freed stays the process's, filled with 0xfd, and what touches it is counted as a violation.
#include <ATen/ATen.h>
#include <ATen/EmptyTensor.h>
#include <ATen/NativeFunctions.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/native/CPUFallback.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/csrc/utils/pybind.h>
#include <torch/library.h>

#include <chrono>
#include <cstring>
#include <deque>
#include <functional>
#include <map>
#include <mutex>
#include <optional>
#include <thread>

namespace {

constexpr c10::DeviceType kLate = c10::DeviceType::PrivateUse1;
constexpr c10::DeviceIndex kDevices = 2;

std::recursive_mutex everything;
using Lock = std::lock_guard<std::recursive_mutex>;

// ---- streams and events ---------------------------------------------------------------------------------

struct Queue {
  std::deque<std::function<bool()>> tasks; // false: it cannot run yet
  uint64_t enqueued = 0, done = 0;
  uint64_t lastUp = 0; // the place behind the newest copy from the host

  void add(std::function<bool()> task) {
    tasks.push_back(std::move(task));
    enqueued++;
  }
  // Runs what can run; whether it got there.
  bool runTo(uint64_t place) {
    while (done < place) {
      if (!tasks.front()()) return false;
      tasks.pop_front();
      done++;
    }
    return true;
  }
};

// Lets others in while a stream waits for something that they do.
void await(Queue& queue, std::optional<uint64_t> place = {}) {
  for (;;) {
    {
      Lock lock(everything);
      if (!place) place = queue.enqueued;
      if (queue.runTo(*place)) return;
    }
    std::this_thread::sleep_for(std::chrono::microseconds(50));
  }
}
c10::StreamId streamsMade = 0;
thread_local c10::DeviceIndex currentDevice = 0;
thread_local c10::StreamId currentStreams[kDevices] = {};

Queue& queue(c10::DeviceIndex device, c10::StreamId stream) {
  static auto* const queues = new std::map<std::pair<c10::DeviceIndex, c10::StreamId>, Queue>;
  return (*queues)[{device, stream}];
}

Queue& locked(c10::DeviceIndex device, c10::StreamId stream) {
  Lock lock(everything);
  return queue(device, stream);
}

Queue& queue(const c10::Stream& stream) {
  return queue(stream.device_index(), stream.id());
}

void enqueue(const c10::Stream& stream, std::function<void()> task, bool up = false) {
  Lock lock(everything);
  Queue& q = queue(stream);
  q.add([task = std::move(task)] {
    task();
    return true;
  });
  if (up) q.lastUp = q.enqueued;
}

// ---- memory -------------------------------------------------------------------------------------------

// Memory of the device is freed in the order of the stream that it was allocated on, as caching allocators do;
// pinned memory at once.
class Memory final : public c10::Allocator {
 public:
  explicit Memory(bool device) : device_(device) {}

  c10::DataPtr allocate(size_t bytes) override {
    const c10::Device place = device_ ? c10::Device(kLate, currentDevice) : c10::Device(at::kCPU);
    if (!bytes) return {nullptr, nullptr, &free, place};
    void* memory = nullptr;
    TORCH_CHECK(posix_memalign(&memory, 64, bytes) == 0, "out of memory");
    memset(memory, 0xfc, bytes);
    Lock lock(everything);
    Queue* const stream = device_ ? &queue(currentDevice, currentStreams[currentDevice]) : nullptr;
    blocks()[static_cast<char*>(memory)] = {bytes, stream};
    return {memory, memory, &free, place};
  }
  c10::DeleterFnPtr raw_deleter() const override {
    return &free;
  }
  void copy_data(void* to, const void* from, size_t bytes) const override {
    memcpy(to, from, bytes);
  }

  // Memory of the program's own that is pinned from now on, or no more.
  static int enter(void* memory, size_t bytes) {
    Lock lock(everything);
    return blocks().emplace(static_cast<char*>(memory), Block{bytes, nullptr}).second ? 0 : 712;
  }
  static int leave(void* memory) {
    Lock lock(everything);
    return blocks().erase(static_cast<char*>(memory)) ? 0 : 713;
  }

  static bool holds(const void* memory, size_t bytes) {
    const char* const from = static_cast<const char*>(memory);
    auto next = blocks().upper_bound(from);
    return next != blocks().begin() && from + bytes <= std::prev(next)->first + std::prev(next)->second.bytes;
  }

 private:
  struct Block {
    size_t bytes;
    Queue* stream;
  };
  static std::map<const char*, Block>& blocks() {
    static auto* const all = new std::map<const char*, Block>;
    return *all;
  }
  static void free(void* memory) {
    Lock lock(everything);
    auto found = blocks().find(static_cast<char*>(memory));
    if (found == blocks().end()) return;
    const auto end = [memory, bytes = found->second.bytes] {
      memset(memory, 0xfd, bytes);
      blocks().erase(static_cast<char*>(memory));
      return true;
    };
    if (found->second.stream)
      found->second.stream->add(end);
    else
      end();
  }
  const bool device_;
};
Memory deviceMemory(true), pinnedMemory(false);
int64_t violations = 0;
bool registers = true, waits = true;
int64_t registered = 0;

struct Event {
  Queue* queue;
  uint64_t place;
};

// The last one that is enqueued, by address.
std::map<uint64_t, Event>& writes() {
  static auto* const all = new std::map<uint64_t, Event>;
  return *all;
}

struct Guard final : c10::impl::DeviceGuardImplInterface {
  bool capturing = false, hangs = false;
  mutable int refusals = 0; // of questions about events that have not come

  c10::DeviceType type() const override {
    return kLate;
  }
  c10::Device exchangeDevice(c10::Device device) const override {
    return {kLate, std::exchange(currentDevice, device.index() < 0 ? currentDevice : device.index())};
  }
  c10::Device getDevice() const override {
    return {kLate, currentDevice};
  }
  void setDevice(c10::Device device) const override {
    exchangeDevice(device);
  }
  void uncheckedSetDevice(c10::Device device) const noexcept override {
    exchangeDevice(device);
  }
  c10::DeviceIndex deviceCount() const noexcept override {
    return kDevices;
  }
  c10::Stream getStream(c10::Device device) const override {
    const auto index = device.index() < 0 ? currentDevice : device.index();
    return c10::Stream(c10::Stream::UNSAFE, {kLate, index}, currentStreams[index]);
  }
  c10::Stream getDefaultStream(c10::Device device) const override {
    return c10::Stream(c10::Stream::DEFAULT, device);
  }
  c10::Stream getNewStream(c10::Device device, int) const override {
    Lock lock(everything);
    return c10::Stream(c10::Stream::UNSAFE, device, ++streamsMade);
  }
  c10::Stream getStreamFromGlobalPool(c10::Device device, bool) const override {
    return getNewStream(device, 0);
  }
  c10::Stream exchangeStream(c10::Stream stream) const override {
    auto& current = currentStreams[stream.device_index()];
    return c10::Stream(c10::Stream::UNSAFE, stream.device(), std::exchange(current, stream.id()));
  }
  void record(void** event, const c10::Stream& stream, c10::DeviceIndex, c10::EventFlag) const override {
    Lock lock(everything);
    if (!*event) *event = new Event;
    Queue& q = queue(stream);
    *static_cast<Event*>(*event) = {&q, q.enqueued};
  }
  void block(void* event, const c10::Stream& stream) const override {
    if (!event) return;
    Lock lock(everything);
    queue(stream).add([e = *static_cast<Event*>(event)] { return e.queue->runTo(e.place); });
  }
  bool queryEvent(void* event) const override {
    Lock lock(everything);
    if (!event) return true;
    const Event e = *static_cast<Event*>(event);
    if (refusals > 0 && e.queue->done < e.place) {
      refusals--;
      TORCH_CHECK(false, "operation not permitted when stream is capturing");
    }
    if (hangs && e.queue->done < e.place) return false;
    if (e.queue->done < e.queue->lastUp && e.queue->lastUp <= e.place) return false;
    return e.queue->runTo(e.place);
  }
  void synchronizeEvent(void* event) const override {
    if (!event) return;
    const Event e = *static_cast<Event*>(event);
    await(*e.queue, e.place);
  }
  void destroyEvent(void* event, c10::DeviceIndex) const noexcept override {
    delete static_cast<Event*>(event);
  }
  bool queryStream(const c10::Stream& stream) const override {
    Lock lock(everything);
    return queue(stream).tasks.empty();
  }
  void synchronizeStream(const c10::Stream& stream) const override {
    await(locked(stream.device_index(), stream.id()));
  }
  void synchronizeDevice(c10::DeviceIndex device) const override {
    for (c10::StreamId id = 0; id <= streamsMade; id++) await(locked(device, id));
  }
  void* getStreamNativeHandle(const c10::Stream stream) const override {
    return &locked(stream.device_index(), stream.id());
  }
  bool isStreamCapturing(const c10::Stream&) const override {
    return capturing;
  }
};
Guard* const guard = new Guard;
const c10::impl::DeviceGuardImplRegistrar registrar(kLate, guard);

struct Hooks final : at::PrivateUse1HooksInterface {
  bool isBuilt() const override {
    return true;
  }
  bool isAvailable() const override {
    return true;
  }
  bool hasPrimaryContext(c10::DeviceIndex) const override {
    return true;
  }
  c10::DeviceIndex deviceCount() const override {
    return kDevices;
  }
  void setCurrentDevice(c10::DeviceIndex device) const override {
    currentDevice = device;
  }
  c10::DeviceIndex getCurrentDevice() const override {
    return currentDevice;
  }
  c10::DeviceIndex exchangeDevice(c10::DeviceIndex device) const override {
    return std::exchange(currentDevice, device);
  }
  c10::DeviceIndex maybeExchangeDevice(c10::DeviceIndex device) const override {
    return exchangeDevice(device);
  }
  c10::Allocator* getPinnedMemoryAllocator() const override {
    return &pinnedMemory;
  }
  bool isPinnedPtr(const void* memory) const override {
    Lock lock(everything);
    return Memory::holds(memory, 1);
  }
  at::Device getDeviceFromPtr(void*) const override {
    return {kLate, currentDevice};
  }
};

// ---- operators: what makes, fills and copies tensors; torch does the rest on the CPU -----------------------

at::Tensor empty(
    c10::SymIntArrayRef size, std::optional<at::ScalarType> type, std::optional<at::Layout>,
    std::optional<at::Device> device, std::optional<bool>, std::optional<at::MemoryFormat> format) {
  const c10::DeviceGuard here(device.value_or(guard->getDevice()));
  return at::detail::empty_generic(
      C10_AS_INTARRAYREF_SLOW(size), &deviceMemory, c10::DispatchKeySet(c10::DispatchKey::PrivateUse1),
      c10::dtype_or_default(type), format);
}

at::Tensor emptyStrided(
    c10::SymIntArrayRef size, c10::SymIntArrayRef stride, std::optional<at::ScalarType> type,
    std::optional<at::Layout>, std::optional<at::Device> device, std::optional<bool>) {
  const c10::DeviceGuard here(device.value_or(guard->getDevice()));
  return at::detail::empty_strided_generic(
      C10_AS_INTARRAYREF_SLOW(size), C10_AS_INTARRAYREF_SLOW(stride), &deviceMemory,
      c10::DispatchKeySet(c10::DispatchKey::PrivateUse1), c10::dtype_or_default(type));
}

at::Tensor asStrided(
    const at::Tensor& self, at::IntArrayRef size, at::IntArrayRef stride, std::optional<int64_t> offset) {
  return at::native::as_strided_tensorimpl(self, size, stride, offset);
}

at::Tensor view(const at::Tensor& self, at::IntArrayRef size) {
  return at::native::view(self, size);
}

at::Tensor reshapeAlias(const at::Tensor& self, at::IntArrayRef size, at::IntArrayRef stride) {
  return at::native::_reshape_alias(self, size, stride);
}

// The tensor's memory as the host sees it. Keeps nothing alive.
at::Tensor seen(const at::Tensor& tensor) {
  return at::from_blob(tensor.data_ptr(), tensor.sizes(), tensor.strides(), tensor.options().device(at::kCPU));
}

void touch(const at::Tensor& tensor) {
  if (tensor.numel() && !Memory::holds(tensor.data_ptr(), 1)) violations++;
}

at::Tensor copyFrom(const at::Tensor& from, const at::Tensor& to, bool nonBlocking) {
  if (!to.numel()) return to;
  const bool up = from.is_cpu(), down = to.is_cpu();
  const c10::Stream stream = guard->getStream(up ? to.device() : from.device());
  // Only pinned memory can be copied without blocking.
  const bool blocks = !nonBlocking || (up && !from.is_pinned()) || (down && !to.is_pinned());
  enqueue(stream, [source = seen(from), target = seen(to), up, down, blocks] {
    if (!up || !blocks) touch(source);
    if (!down || !blocks) touch(target);
    target.copy_(source.expand(target.sizes()));
  }, up && !blocks);
  if (blocks) guard->synchronizeStream(stream);
  return to;
}

const at::Tensor& resized(const at::Tensor& self, at::IntArrayRef size, std::optional<at::MemoryFormat> format) {
  return at::native::resize_(self, size, format);
}

at::Tensor copyFromAndResize(const at::Tensor& from, const at::Tensor& to) {
  if (to.sizes() != from.sizes()) resized(to, from.sizes(), std::nullopt);
  return copyFrom(from, to, false);
}

// The one kernel that does not block.
at::Tensor& fill(at::Tensor& self, const at::Scalar& value) {
  enqueue(guard->getStream(self.device()), [target = seen(self), value] {
    touch(target);
    target.fill_(value);
  });
  return self;
}

TORCH_LIBRARY_IMPL(aten, PrivateUse1, m) {
  m.impl("empty.memory_format", &empty);
  m.impl("empty_strided", &emptyStrided);
  m.impl("as_strided", &asStrided);
  m.impl("view", &view);
  m.impl("_reshape_alias", &reshapeAlias);
  m.impl("resize_", &resized);
  m.impl("_copy_from", &copyFrom);
  m.impl("_copy_from_and_resize", &copyFromAndResize);
  m.impl("fill_.Scalar", &fill);
}

void onTheCpu(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  at::native::cpu_fallback(op, stack);
}

TORCH_LIBRARY_IMPL(_, PrivateUse1, m) {
  m.fallback(torch::CppFunction::makeFromBoxedFunction<&onTheCpu>());
}

} // namespace

// As CUDA's library has them.
extern "C" {
__attribute__((visibility("default"))) int lateHostRegister(void* memory, size_t bytes, unsigned) {
  if (!registers) return 801;
  const int error = Memory::enter(memory, bytes);
  if (!error) registered += bytes;
  return error;
}
__attribute__((visibility("default"))) int lateHostUnregister(void* memory) {
  return Memory::leave(memory);
}
// As the driver of CUDA has them: a stream waits until a number in memory has come that far, or writes one. Who waits has the
// stream that writes run, as with events.
__attribute__((visibility("default"))) int lateStreamWaitValue32(void* stream, uint64_t at, uint32_t value, unsigned) {
  if (!waits) return 801;
  Lock lock(everything);
  static_cast<Queue*>(stream)->add([at, value] {
    const auto write = writes().find(at);
    if (write != writes().end()) write->second.queue->runTo(write->second.place);
    return int32_t(__atomic_load_n(reinterpret_cast<uint32_t*>(at), __ATOMIC_ACQUIRE) - value) >= 0;
  });
  return 0;
}
__attribute__((visibility("default"))) int lateStreamWriteValue32(void* stream, uint64_t at, uint32_t value, unsigned) {
  Lock lock(everything);
  Queue& queue = *static_cast<Queue*>(stream);
  queue.add([at, value] {
    __atomic_store_n(reinterpret_cast<uint32_t*>(at), value, __ATOMIC_RELEASE);
    return true;
  });
  writes()[at] = {&queue, queue.enqueued};
  return 0;
}
}

PYBIND11_MODULE(late_device, m) {
  at::RegisterPrivateUse1HooksInterface(new Hooks);
  m.def("capture", [](bool on) { guard->capturing = on; });
  m.def("hang", [](bool on) { guard->hangs = on; });
  m.def("refuse", [](int times) {
    Lock lock(everything);
    return std::exchange(guard->refusals, times);
  });
  m.def("violations", [] { return violations; });
  m.def("register", [](bool on) { registers = on; });
  m.def("registered", [] { return registered; });
  m.def("waits", [](bool on) { waits = on; });
}
