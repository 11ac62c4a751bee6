// The functions of NCCL that torch's NCCL backends need for collectives and messages.
//
// As in NCCL, an operation is a kernel that occupies its stream until the peers' data has arrived. Data travels in files
// under $FIREFLY_CUDA_STANDIN. Sending never blocks, so a deadlock between two sends does not show here.
#include <nccl.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <bit>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <map>
#include <random>
#include <thread>
#include <utility>
#include <vector>

#include "launch.h"

// Never destroyed, because queued operations refer to it.
struct ncclComm {
  std::string name;
  int size, rank;
  bool blocking = true;
  std::atomic<bool> inProgress{false}; // another thread is enqueuing its operations
  int device = standin::currentDevice;
  cudaEvent_t latest = nullptr; // the end of its latest operation, which the next one waits for
  std::atomic<bool> aborted{false};
  uint64_t collectives = 0;
  std::map<int, uint64_t> sent, received; // messages, by peer
  std::vector<double> factors;            // of ncclRedOpCreatePreMulSum
};

namespace {

std::string path(ncclComm_t comm, const std::string& tag, int from, int to) {
  return std::string(getenv("FIREFLY_CUDA_STANDIN")) + "/" + comm->name + "." + tag + "." + std::to_string(from) + "." +
      std::to_string(to);
}

void put(ncclComm_t comm, const std::string& tag, int to, const void* data, size_t bytes) {
  const std::string file = path(comm, tag, comm->rank, to);
  std::ofstream(file + ".part", std::ios::binary).write(static_cast<const char*>(data), bytes);
  std::filesystem::rename(file + ".part", file);
}

void take(ncclComm_t comm, const std::string& tag, int from, void* data, size_t bytes) {
  const std::string file = path(comm, tag, from, comm->rank);
  for (int pause = 100; !std::filesystem::exists(file); pause = std::min(2 * pause, 5000)) {
    if (comm->aborted) return;
    usleep(pause);
  }
  if (std::filesystem::file_size(file) != bytes) throw std::runtime_error("NCCL: the ranks' sizes differ");
  std::ifstream(file, std::ios::binary).read(static_cast<char*>(data), bytes);
  std::filesystem::remove(file);
}

struct BFloat16 {
  uint16_t bits;

  explicit BFloat16(double value) {
    const auto wide = std::bit_cast<uint32_t>(float(value));
    bits = value != value ? 0x7fc0 : (wide + 0x7fff + (wide >> 16 & 1)) >> 16; // round to nearest even
  }
  explicit operator double() const {
    return std::bit_cast<float>(uint32_t(bits) << 16);
  }
};

// Calls `visit` with a zero of the element type and one of the accumulator type.
template <typename Visit>
auto withType(ncclDataType_t type, Visit visit) {
  switch (type) {
    case ncclInt8: return visit(int8_t{}, int64_t{});
    case ncclUint8: return visit(uint8_t{}, int64_t{});
    case ncclInt32: return visit(int32_t{}, int64_t{});
    case ncclInt64: return visit(int64_t{}, int64_t{});
    case ncclBfloat16: return visit(BFloat16(0), 0.0);
    case ncclFloat32: return visit(0.0f, 0.0);
    case ncclFloat64: return visit(0.0, 0.0);
    default: throw std::runtime_error("the CUDA stand-in's NCCL lacks data type " + std::to_string(type));
  }
}

size_t sizeOf(ncclDataType_t type) {
  return type == ncclFloat16 ? 2 : withType(type, [](auto element, auto) { return sizeof element; });
}

// Receives `count` elements from every rank and reduces them into `output`.
void reduce(ncclComm_t comm, const std::string& tag, void* output, size_t count, ncclDataType_t type, ncclRedOp_t op,
            double factor) {
  withType(type, [&]<typename Element, typename Total>(Element zero, Total) {
    std::vector<Element> part(count, zero);
    std::vector<Total> totals(count);
    for (int from = 0; from < comm->size; from++) {
      take(comm, tag, from, part.data(), count * sizeof zero);
      for (size_t i = 0; i < count; i++) {
        const Total value = op >= ncclNumOps ? Total(Total(part[i]) * factor) : Total(part[i]);
        Total& total = totals[i];
        total = from == 0    ? value
            : op == ncclProd ? total * value
            : op == ncclMax  ? (total != total ? value : std::max(total, value)) // both ignore a NaN
            : op == ncclMin  ? (total != total ? value : std::min(total, value))
                             : total + value;
      }
    }
    for (size_t i = 0; i < count; i++)
      static_cast<Element*>(output)[i] = Element(op == ncclAvg ? totals[i] / comm->size : totals[i]);
  });
}

// Within a group, all operations send before any receives.
struct Operation {
  ncclComm_t comm;
  std::function<void()> send, receive;
};
thread_local int groupDepth = 0;
using Group = std::map<cudaStream_t, std::vector<Operation>>;
thread_local Group grouped;
thread_local std::vector<std::pair<ncclComm_t*, ncclComm_t>> splits; // stored when the group ends

void enqueue(const Group& group) {
  for (auto& [stream, operations] : group) {
    for (const Operation& operation : operations) {
      if (!operation.comm->latest) cudaEventCreateWithFlags(&operation.comm->latest, cudaEventDisableTiming);
      else cudaStreamWaitEvent(stream, operation.comm->latest, 0);
    }
    standin::launch(stream, "nccl", [operations] {
      for (const Operation& operation : operations)
        if (operation.send) operation.send();
      for (const Operation& operation : operations)
        if (operation.receive) operation.receive();
    });
    for (const Operation& operation : operations) cudaEventRecord(operation.comm->latest, stream);
  }
}

// The operations of non-blocking communicators are enqueued later, by another thread.
ncclResult_t launchGroup() {
  for (const auto& [output, comm] : std::exchange(splits, {})) *output = comm;
  const Group group = std::exchange(grouped, {});
  std::vector<ncclComm_t> deferred;
  for (const auto& [stream, operations] : group)
    for (const Operation& operation : operations)
      if (!operation.comm->blocking && !operation.comm->inProgress.exchange(true)) deferred.push_back(operation.comm);
  if (deferred.empty()) return enqueue(group), ncclSuccess;
  std::thread([=] {
    cudaSetDevice(deferred[0]->device);
    usleep(200);
    enqueue(group);
    for (ncclComm_t comm : deferred) comm->inProgress = false;
  }).detach();
  return ncclInProgress;
}

// NCCL checks the communicator through its exported function, which a preloaded library may have replaced.
ncclResult_t submit(cudaStream_t stream, Operation operation) {
  ncclResult_t state;
  ncclCommGetAsyncError(operation.comm, &state);
  if (state != ncclSuccess) return state == ncclInProgress ? ncclInvalidArgument : state;
  grouped[stream].push_back(std::move(operation));
  return groupDepth == 0 ? launchGroup() : ncclSuccess;
}

constexpr int kAllRanks = -1;

// The ranks `source` send a block to the ranks `target`, which reduce the blocks or store them in rank order.
struct Collective {
  const void* input;
  void* output;
  size_t count; // elements of a block
  ncclDataType_t type;
  int source = kAllRanks, target = kAllRanks;
  bool scatters = false; // the input has one block for each rank
  bool reduces = false;
  ncclRedOp_t op = ncclSum;
};

ncclResult_t submit(ncclComm_t comm, cudaStream_t stream, const Collective& c) {
  const std::string tag = "c" + std::to_string(comm->collectives++);
  const size_t bytes = c.count * sizeOf(c.type);
  const double factor = c.op >= ncclNumOps ? comm->factors.at(c.op - ncclNumOps) : 1;
  const auto includes = [](int ranks, int rank) { return ranks == kAllRanks || ranks == rank; };
  const auto send = [=] {
    for (int to = 0; to < comm->size && includes(c.source, comm->rank); to++)
      if (includes(c.target, to)) put(comm, tag, to, static_cast<const char*>(c.input) + c.scatters * to * bytes, bytes);
  };
  const auto receive = [=] {
    if (!includes(c.target, comm->rank)) return;
    if (c.reduces) return reduce(comm, tag, c.output, c.count, c.type, c.op, factor);
    if (c.source != kAllRanks) return take(comm, tag, c.source, c.output, bytes);
    for (int from = 0; from < comm->size; from++) take(comm, tag, from, static_cast<char*>(c.output) + from * bytes, bytes);
  };
  return submit(stream, {comm, send, receive});
}

} // namespace

extern "C" {

// -- communicators

ncclResult_t ncclGetVersion(int* version) {
  const char* const claimed = getenv("FIREFLY_STANDIN_NCCL_VERSION");
  *version = claimed ? atoi(claimed) : NCCL_VERSION_CODE;
  return ncclSuccess;
}

const char* ncclGetLastError(ncclComm_t) { return ""; }

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  std::random_device random;
  *id = {};
  snprintf(id->internal, sizeof id->internal, "%08x%08x", random(), random());
  return ncclSuccess;
}

ncclResult_t ncclCommInitRank(ncclComm_t* comm, int size, ncclUniqueId id, int rank) {
  *comm = new ncclComm{id.internal, size, rank};
  return ncclSuccess;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* comm, int size, ncclUniqueId id, int rank, ncclConfig_t* config) {
  *comm = new ncclComm{id.internal, size, rank, !config || config->blocking != 0};
  return ncclSuccess;
}

ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t* comm, ncclConfig_t*) {
  const std::string tag = "s" + std::to_string(parent->collectives++);
  const int own[2] = {color, key};
  for (int to = 0; to < parent->size; to++) put(parent, tag, to, own, sizeof own);
  int size = 0, rank = 0;
  for (int from = 0; from < parent->size; from++) {
    int other[2] = {};
    take(parent, tag, from, other, sizeof other);
    size += other[0] == color;
    rank += other[0] == color && std::pair(other[1], from) < std::pair(key, parent->rank);
  }
  *comm = nullptr;
  const std::string name = parent->name + tag + "-" + std::to_string(color);
  if (color != NCCL_SPLIT_NOCOLOR) splits.emplace_back(comm, new ncclComm{name, size, rank, parent->blocking});
  return groupDepth == 0 ? launchGroup() : ncclSuccess;
}

ncclResult_t ncclCommCount(const ncclComm_t comm, int* size) {
  *size = comm->size;
  return ncclSuccess;
}

ncclResult_t ncclCommUserRank(const ncclComm_t comm, int* rank) {
  *rank = comm->rank;
  return ncclSuccess;
}

ncclResult_t ncclCommCuDevice(const ncclComm_t comm, int* device) {
  *device = comm->device;
  return ncclSuccess;
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* error) {
  *error = comm->inProgress ? ncclInProgress : ncclSuccess;
  return ncclSuccess;
}

ncclResult_t ncclCommFinalize(ncclComm_t comm) {
  return comm->latest && cudaEventSynchronize(comm->latest) ? ncclUnhandledCudaError : ncclSuccess;
}

ncclResult_t ncclCommDeregister(const ncclComm_t, void*) { return ncclSuccess; }

ncclResult_t ncclCommRegister(const ncclComm_t, void* buffer, size_t, void** handle) {
  *handle = buffer;
  return ncclSuccess;
}

// It frees device memory, which waits for the whole device.
ncclResult_t ncclCommDestroy(ncclComm_t) { return cudaDeviceSynchronize() ? ncclUnhandledCudaError : ncclSuccess; }

ncclResult_t ncclCommAbort(ncclComm_t comm) {
  if (comm) comm->aborted = true;
  return ncclSuccess;
}

ncclResult_t ncclRedOpCreatePreMulSum(ncclRedOp_t* op, void* scalar, ncclDataType_t type, ncclScalarResidence_t residence,
                                      ncclComm_t comm) {
  if (residence != ncclScalarHostImmediate) return ncclInvalidArgument;
  *op = ncclRedOp_t(ncclNumOps + comm->factors.size());
  comm->factors.push_back(withType(type, [&]<typename Element>(Element, auto) { return double(*static_cast<Element*>(scalar)); }));
  return ncclSuccess;
}

ncclResult_t ncclRedOpDestroy(ncclRedOp_t, ncclComm_t) { return ncclSuccess; }

// -- operations

ncclResult_t ncclGroupStart() {
  groupDepth++;
  return ncclSuccess;
}

ncclResult_t ncclGroupEnd() {
  return --groupDepth == 0 ? launchGroup() : ncclSuccess;
}

// The stand-in estimates no times, but it drops the operations as NCCL does.
ncclResult_t ncclGroupSimulateEnd(ncclSimInfo_t*) {
  if (--groupDepth == 0) grouped.clear();
  return ncclSuccess;
}

ncclResult_t ncclAllReduce(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t op,
                           ncclComm_t comm, cudaStream_t stream) {
  return submit(comm, stream, {.input = input, .output = output, .count = count, .type = type,
                               .reduces = true, .op = op});
}

ncclResult_t ncclReduce(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t op, int root,
                        ncclComm_t comm, cudaStream_t stream) {
  return submit(comm, stream, {.input = input, .output = output, .count = count, .type = type,
                               .target = root, .reduces = true, .op = op});
}

ncclResult_t ncclReduceScatter(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t op,
                               ncclComm_t comm, cudaStream_t stream) {
  return submit(comm, stream, {.input = input, .output = output, .count = count, .type = type,
                               .scatters = true, .reduces = true, .op = op});
}

ncclResult_t ncclBroadcast(const void* input, void* output, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                           cudaStream_t stream) {
  return submit(comm, stream, {.input = input, .output = output, .count = count, .type = type,
                               .source = root});
}

ncclResult_t ncclBcast(void* buffer, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t stream) {
  return ncclBroadcast(buffer, buffer, count, type, root, comm, stream); // through the exported function, as in NCCL
}

ncclResult_t ncclAllGather(const void* input, void* output, size_t count, ncclDataType_t type, ncclComm_t comm,
                           cudaStream_t stream) {
  return submit(comm, stream, {input, output, count, type});
}

ncclResult_t ncclGather(const void* input, void* output, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                        cudaStream_t stream) {
  return submit(comm, stream, {.input = input, .output = output, .count = count, .type = type,
                               .target = root});
}

ncclResult_t ncclAlltoAll(const void* input, void* output, size_t count, ncclDataType_t type, ncclComm_t comm,
                          cudaStream_t stream) {
  return submit(comm, stream, {.input = input, .output = output, .count = count, .type = type,
                               .scatters = true});
}

ncclResult_t ncclSend(const void* input, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t stream) {
  const std::string tag = "m" + std::to_string(comm->sent[peer]++);
  return submit(stream, {.comm = comm, .send = [=, bytes = count * sizeOf(type)] { put(comm, tag, peer, input, bytes); }});
}

ncclResult_t ncclRecv(void* output, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t stream) {
  const std::string tag = "m" + std::to_string(comm->received[peer]++);
  return submit(stream, {.comm = comm, .receive = [=, bytes = count * sizeOf(type)] { take(comm, tag, peer, output, bytes); }});
}

} // extern "C"
