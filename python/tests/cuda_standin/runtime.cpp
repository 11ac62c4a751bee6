// The functions of the CUDA runtime that torch needs. Device memory is host memory.
//
// A function that is missing here resolves to the real runtime, which fails because it finds no driver.
#include <dlfcn.h>
#include <sys/mman.h>
#include <unistd.h>

#include <chrono>
#include <cstring>
#include <map>
#include <memory>
#include <optional>
#include <utility>

#include "launch.h"
#include "streams.h"

struct CUevent_st {
  std::mutex mutex;
  standin::Position position;
  // When the stream reached the latest record. Null if timing is disabled.
  std::shared_ptr<std::chrono::steady_clock::time_point> time;
};

namespace standin {
namespace {

constexpr int kPinned = -1, kPageable = -2; // memory that is on no device
constexpr size_t kDeviceBytes = size_t(80) << 30;

struct Region {
  size_t bytes;
  int device; // or kPinned
};

struct State {
  Streams streams;
  std::mutex mutex; // regions, and the release of held streams
  std::map<const char*, Region> regions;
  std::condition_variable released;
  uint64_t releases = 0;
  std::atomic<uint64_t> contexts{0}, pageableBytes{0}, kernels{0};
  std::atomic<int> failingQueries{0};
  std::atomic<double> copyRate{0};
  std::atomic<bool> capturing{false}, registrationFails{false}, shutDown{false};
};

State& state = *new State; // never destroyed, because stream threads outlive static destructors
Streams& streams = state.streams;
thread_local cudaError_t lastError = cudaSuccess;
thread_local cudaStreamCaptureMode captureMode = cudaStreamCaptureModeGlobal;

cudaError_t result(cudaError_t error) {
  if (error != cudaSuccess) lastError = error;
  return error;
}

// Most runtime calls create the context of the thread's current device.
void useContext() {
  static std::once_flag first;
  std::call_once(first, [] {
    static const pid_t process = getpid();
    // A context maps the device's file.
    const int file = memfd_create("/dev/nvidia0", MFD_CLOEXEC);
    mmap(nullptr, 1, PROT_NONE, MAP_SHARED, file, 0);
    close(file);
    atexit([] {
      state.shutDown = true;
      if (getpid() == process) streams.stop();
    });
  });
  state.contexts |= 1 << currentDevice;
}

Stream* useStream(cudaStream_t handle) {
  useContext();
  return streams.find(handle, currentDevice);
}

Position positionOf(cudaEvent_t event) {
  Lock lock(event->mutex);
  return event->position;
}

// The device of a range, kPinned or kPageable. Nothing if the range crosses the end of an allocation.
std::optional<int> locate(const void* pointer, size_t bytes) {
  const char* const begin = static_cast<const char*>(pointer);
  Lock lock(state.mutex);
  auto found = state.regions.upper_bound(begin);
  if (found == state.regions.begin()) return kPageable;
  const auto& [start, region] = *--found;
  if (begin >= start + region.bytes) return kPageable;
  return begin + bytes <= start + region.bytes ? std::optional(region.device) : std::nullopt;
}

cudaError_t allocate(void** pointer, size_t bytes, int device) {
  useContext();
  *pointer = nullptr;
  if (!bytes) return cudaSuccess;
  void* const memory = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (memory == MAP_FAILED) return result(cudaErrorMemoryAllocation);
  if (device != kPinned) memset(memory, 0xff, bytes); // NaN, so that a read before the first write shows
  Lock lock(state.mutex);
  state.regions[static_cast<char*>(*pointer = memory)] = {bytes, device};
  return cudaSuccess;
}

cudaError_t releaseNow(void* pointer, bool unmap) {
  Lock lock(state.mutex);
  const auto region = state.regions.extract(static_cast<char*>(pointer));
  if (!region) return result(cudaErrorInvalidValue);
  if (unmap) munmap(pointer, region.mapped().bytes);
  return cudaSuccess;
}

// Freeing and unregistering wait for the device.
cudaError_t release(void* pointer, bool unmap) {
  useContext();
  if (!pointer) return cudaSuccess;
  streams.drain(currentDevice);
  return releaseNow(pointer, unmap);
}

// Machine code cannot run here. Ignoring it would give wrong numbers silently.
cudaError_t rejectKernel(const void* function) {
  Dl_info symbol{};
  dladdr(function, &symbol);
  streams.fail(cudaErrorNoKernelImageForDevice,
               std::string("cannot run a compiled kernel: ") + (symbol.dli_sname ? symbol.dli_sname : "no symbol"));
  return result(cudaErrorNoKernelImageForDevice);
}

} // namespace

void launch(void* handle, const std::string& name, std::function<void()> body) {
  static const char* const loading = getenv("CUDA_MODULE_LOADING");
  Stream* const stream = useStream(static_cast<cudaStream_t>(handle));
  if (!loading || strcmp(loading, "EAGER") != 0) streams.load(stream->device, name);
  state.kernels++;
  streams.enqueue(stream, {.body = std::move(body)});
}

void freeBehind(void* stream, void* pointer) {
  streams.enqueue(useStream(static_cast<cudaStream_t>(stream)), {.body = [=] { releaseNow(pointer, true); }});
}

bool hasShutDown() { return state.shutDown; }

void accessWord(void* stream, uint32_t* address, uint32_t value, bool writes) {
  Task task;
  (writes ? task.writtenWord : task.awaitedWord) = {address, value};
  streams.enqueue(useStream(static_cast<cudaStream_t>(stream)), std::move(task));
}

} // namespace standin

using namespace standin;

extern "C" {

// -- controls for tests; __init__.py describes them

// Replaces torch's CUDA kernels. It does nothing in a process without torch.
void standinLoadKernels() {
  static std::once_flag once;
  if (!dlopen("libtorch_cuda.so", RTLD_LAZY | RTLD_NOLOAD)) return;
  std::call_once(once, [] {
    Dl_info self{};
    dladdr(reinterpret_cast<void*>(&standinLoadKernels), &self);
    const std::string path = self.dli_fname;
    if (dlopen((path.substr(0, path.rfind('/')) + "/libkernels.so").c_str(), RTLD_NOW)) return;
    fprintf(stderr, "CUDA stand-in: cannot load the kernels: %s\n", dlerror());
    abort();
  });
}

void standinHold(cudaStream_t stream) {
  Lock lock(state.mutex);
  const auto body = [before = state.releases] {
    Lock lock(state.mutex);
    state.released.wait(lock, [&] { return state.releases > before; });
  };
  lock.unlock();
  streams.enqueue(useStream(stream), {.body = body});
}

void standinRelease() {
  Lock lock(state.mutex);
  state.releases++;
  state.released.notify_all();
}

void standinSleep(cudaStream_t stream, int microseconds) {
  streams.enqueue(useStream(stream), {.body = [=] { usleep(microseconds); }});
}

void standinSetDelays(uint64_t seed, int maxMicroseconds) { streams.setDelays(seed, maxMicroseconds); }
void standinSetOneQueue(bool on) { streams.oneQueue = on; }
void standinSetCopyRate(double bytesPerSecond) { state.copyRate = bytesPerSecond; }
void standinSetSpin(bool on) { streams.spin = on; }
void standinSetCapturing(bool on) { state.capturing = on; }
void standinFailRegistration(bool on) { state.registrationFails = on; }
int standinFailQueries(int count) { return state.failingQueries.exchange(count); }
uint64_t standinContexts() { return state.contexts; }
uint64_t standinKernels() { return state.kernels; }
uint64_t standinPageableBytes() { return state.pageableBytes; }

uint64_t standinPinnedBytes() {
  Lock lock(state.mutex);
  uint64_t bytes = 0;
  for (const auto& [start, region] : state.regions) bytes += region.device == kPinned ? region.bytes : 0;
  return bytes;
}

// -- devices

cudaError_t cudaGetDeviceCount(int* count) {
  standinLoadKernels(); // torch calls this before it uses a device
  *count = kDevices;
  return cudaSuccess;
}

cudaError_t cudaGetDevice(int* device) {
  *device = currentDevice;
  return cudaSuccess;
}

cudaError_t cudaSetDevice(int device) {
  if (device < 0 || device >= kDevices) return result(cudaErrorInvalidDevice);
  currentDevice = device;
  useContext(); // since CUDA 12
  return cudaSuccess;
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
  *properties = {};
  strcpy(properties->name, "CUDA stand-in");
  properties->uuid.bytes[15] = char(device + 1);
  properties->major = 9;
  properties->totalGlobalMem = kDeviceBytes;
  properties->multiProcessorCount = 132;
  properties->warpSize = 32;
  properties->maxThreadsPerBlock = 1024;
  properties->maxThreadsPerMultiProcessor = 2048;
  properties->sharedMemPerBlock = 48 << 10;
  properties->pciBusID = 0x19 + device;
  properties->unifiedAddressing = 1;
  return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int) {
  *value = attribute == cudaDevAttrComputeCapabilityMajor ? 9 : 0;
  return cudaSuccess;
}

cudaError_t cudaDeviceCanAccessPeer(int* possible, int, int) {
  *possible = 0;
  return cudaSuccess;
}

cudaError_t cudaDriverGetVersion(int* version) {
  *version = CUDART_VERSION;
  return cudaSuccess;
}

cudaError_t cudaRuntimeGetVersion(int* version) { return cudaDriverGetVersion(version); }
cudaError_t cudaGetLastError() { return std::exchange(lastError, cudaSuccess); }
cudaError_t cudaPeekAtLastError() { return lastError; }

cudaError_t cudaDeviceSynchronize() {
  useContext();
  return result(streams.drain(currentDevice));
}

// -- memory

cudaError_t cudaMemGetInfo(size_t* available, size_t* total) {
  useContext();
  *available = *total = kDeviceBytes;
  return cudaSuccess;
}

cudaError_t cudaMalloc(void** pointer, size_t bytes) { return allocate(pointer, bytes, currentDevice); }
cudaError_t cudaHostAlloc(void** pointer, size_t bytes, unsigned) { return allocate(pointer, bytes, kPinned); }
cudaError_t cudaFree(void* pointer) { return release(pointer, true); }
cudaError_t cudaFreeHost(void* pointer) { return release(pointer, true); }
cudaError_t cudaHostUnregister(void* pointer) { return release(pointer, false); }

cudaError_t cudaHostRegister(void* pointer, size_t bytes, unsigned) {
  useContext();
  if (state.registrationFails) return result(cudaErrorMemoryAllocation);
  const char* const begin = static_cast<char*>(pointer);
  Lock lock(state.mutex);
  for (const auto& [start, region] : state.regions)
    if (start < begin + bytes && begin < start + region.bytes) return result(cudaErrorHostMemoryAlreadyRegistered);
  state.regions[begin] = {bytes, kPinned};
  return cudaSuccess;
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* pointer) {
  const int device = *locate(pointer, 1);
  *attributes = {};
  attributes->type = device >= 0 ? cudaMemoryTypeDevice
      : device == kPinned        ? cudaMemoryTypeHost
                                 : cudaMemoryTypeUnregistered;
  attributes->device = std::max(device, 0);
  attributes->devicePointer = attributes->hostPointer = const_cast<void*>(pointer);
  return cudaSuccess;
}

// A copy from or to pageable memory blocks the caller.
cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t bytes, cudaMemcpyKind, cudaStream_t stream) {
  const auto target = locate(to, bytes), source = locate(from, bytes);
  if (!target || !source) return result(cudaErrorInvalidValue);
  const double seconds = state.copyRate && (*target < 0) != (*source < 0) ? bytes / state.copyRate : 0;
  const auto copy = [=] {
    const auto end = std::chrono::steady_clock::now() + std::chrono::duration<double>(seconds);
    memmove(to, from, bytes);
    if (seconds) std::this_thread::sleep_until(end);
  };
  const Position end = streams.enqueue(useStream(stream), {.body = copy});
  if (target != kPageable && source != kPageable) return result(streams.error);
  state.pageableBytes += bytes;
  return result(streams.wait(end));
}

cudaError_t cudaMemcpyPeerAsync(void* to, int, const void* from, int, size_t bytes, cudaStream_t stream) {
  return cudaMemcpyAsync(to, from, bytes, cudaMemcpyDeviceToDevice, stream);
}

cudaError_t cudaMemsetAsync(void* pointer, int value, size_t bytes, cudaStream_t stream) {
  streams.enqueue(useStream(stream), {.body = [=] { memset(pointer, value, bytes); }});
  return result(streams.error);
}

// -- streams

cudaError_t cudaDeviceGetStreamPriorityRange(int* lowest, int* highest) {
  *lowest = 0;
  *highest = -5;
  return cudaSuccess;
}

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int priority) {
  useContext();
  *stream = streams.create(currentDevice, priority);
  return cudaSuccess;
}

cudaError_t cudaStreamCreateWithFlags(cudaStream_t* stream, unsigned flags) {
  return cudaStreamCreateWithPriority(stream, flags, 0);
}

cudaError_t cudaStreamDestroy(cudaStream_t) { return cudaSuccess; } // events may still refer to it

cudaError_t cudaStreamGetPriority(cudaStream_t stream, int* priority) {
  *priority = useStream(stream)->priority;
  return cudaSuccess;
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  return result(streams.wait(streams.end(useStream(stream))));
}

cudaError_t cudaStreamQuery(cudaStream_t stream) {
  return streams.end(useStream(stream)).reached() ? result(streams.error) : cudaErrorNotReady;
}

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
  streams.enqueue(useStream(stream), {.awaitedEvent = positionOf(event)});
  return cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus* status) {
  *status = state.capturing ? cudaStreamCaptureStatusActive : cudaStreamCaptureStatusNone;
  return cudaSuccess;
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status, unsigned long long*,
                                     cudaGraph_t*, const cudaGraphNode_t**, const cudaGraphEdgeData**, size_t*) {
  return cudaStreamIsCapturing(stream, status);
}

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
  useContext();
  std::swap(*mode, captureMode);
  return cudaSuccess;
}

// -- events. Elapsed times show how long a stream was blocked, and say nothing about the speed of a GPU.

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned flags) {
  useContext();
  *event = new CUevent_st;
  if (!(flags & cudaEventDisableTiming)) (*event)->time = std::make_shared<std::chrono::steady_clock::time_point>();
  return cudaSuccess;
}

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  delete event;
  return cudaSuccess;
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  Lock lock(event->mutex);
  const auto time = event->time ? std::make_shared<std::chrono::steady_clock::time_point>() : nullptr;
  lock.unlock();
  const auto stamp = [time] { *time = std::chrono::steady_clock::now(); };
  const Position end = time ? streams.enqueue(useStream(stream), {.body = stamp}) : streams.end(useStream(stream));
  lock.lock();
  event->position = end;
  event->time = time;
  return cudaSuccess;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
  return cudaEventRecord(event, stream);
}

cudaError_t cudaEventQuery(cudaEvent_t event) {
  for (int left = state.failingQueries; left > 0;)
    if (state.failingQueries.compare_exchange_weak(left, left - 1)) return result(cudaErrorStreamCaptureUnsupported);
  return positionOf(event).reached() ? result(streams.error) : cudaErrorNotReady;
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) { return result(streams.wait(positionOf(event))); }

cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t start, cudaEvent_t end) {
  if (!start->time || !end->time) return result(cudaErrorInvalidResourceHandle);
  if (!positionOf(start).reached() || !positionOf(end).reached()) return cudaErrorNotReady;
  *milliseconds = std::chrono::duration<float, std::milli>(*end->time - *start->time).count();
  return cudaSuccess;
}

// -- compiled kernels

cudaError_t cudaLaunchKernel(const void* function, dim3, dim3, void**, size_t, cudaStream_t) {
  return rejectKernel(function);
}

cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t*, const void* function, void**) {
  return rejectKernel(function);
}

// The <<<...>>> syntax calls this first, and skips the launch if it fails.
unsigned __cudaPushCallConfiguration(dim3, dim3, size_t, void*) { return rejectKernel(__builtin_return_address(0)); }

cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult* status) {
  *function = dlsym(RTLD_DEFAULT, name);
  if (status) *status = *function ? cudaDriverEntryPointSuccess : cudaDriverEntryPointSymbolNotFound;
  return cudaSuccess;
}

} // extern "C"
