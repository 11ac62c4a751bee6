// Data dependencies between a group's collectives on device memory.
//
// NCCL runs a group's collectives on one stream, so an asynchronous collective may use the result of an earlier one
// without a wait() in between. ffreduce overlaps consecutive collectives, and must not overlap those that share memory.
#pragma once

#include <memory>
#include <mutex>
#include <vector>

#include "copies.h"

namespace firefly {

class Hazards {
 public:
  // Makes `operation` wait for the earlier operations that write what it uses or read what it writes.
  void add(const std::shared_ptr<DeviceOperation>& operation, const Call& call) {
    std::lock_guard<std::mutex> lock(mutex_);
    std::erase_if(accesses_, [](const Access& access) { return access.operation.expired(); });
    const size_t earlier = accesses_.size();
    const uint64_t element = ffr_dtype_size(call.args.dtype);
    for (const bool writes : {false, true}) {
      for (const ffr_buf& buffer : writes ? call.out : call.in) {
        if (!buffer.count) continue;
        const auto begin = reinterpret_cast<uintptr_t>(buffer.ptr);
        const Access access{operation, begin, begin + buffer.count * element, writes};
        for (size_t i = 0; i < earlier; i++)
          if (access.conflicts(accesses_[i])) operation->predecessors.push_back(accesses_[i].operation);
        accesses_.push_back(access);
      }
    }
  }

 private:
  struct Access {
    std::weak_ptr<DeviceOperation> operation;
    uintptr_t begin, end;
    bool writes;

    bool conflicts(const Access& other) const {
      return (writes || other.writes) && begin < other.end && other.begin < end;
    }
  };

  std::mutex mutex_;
  std::vector<Access> accesses_; // of operations in flight
};

} // namespace firefly
