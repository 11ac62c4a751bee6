// Tracking of tensor memory, which lets the core keep it registered for RDMA.
//
// The core must learn of the end of the memory before it is freed. The end of the storage object is not enough, because
// resize_() and share_memory_() replace a storage's memory. So the memory's own deleter reports it.
#pragma once

#include <ATen/ATen.h>
#include <c10/core/CPUAllocator.h>
#include <ffreduce.h>

#include <mutex>

namespace firefly {

class Tracking {
 public:
  // Only memory of torch's default allocator is tracked. Other memory may be a mapped file or belong to NumPy.
  static void track(const at::Tensor& tensor) {
    if (!tensor.is_cpu() || tensor.nbytes() < kMinTensorBytes || tensor.storage().nbytes() < kMinStorageBytes) return;
    c10::StorageImpl* const storage = tensor.storage().unsafeGetStorageImpl();
    // The checked accessor would copy a lazily cloned storage.
    c10::DataPtr& data = storage->_mutable_data_ptr_no_checks();
    static std::mutex mutex;
    std::lock_guard<std::mutex> guard(mutex);
    if (data.get() == data.get_context() && data.compare_exchange_deleter(defaultDeleter(), &untrackAndFree))
      ffr_buffer_track(data.get(), storage->nbytes());
  }

 private:
  // Smaller payloads are copied anyway.
  static constexpr size_t kMinTensorBytes = 32 << 10;
  // A process has a limited number of registrations, which the large buffers should get.
  static constexpr size_t kMinStorageBytes = 1 << 20;

  static c10::DeleterFnPtr defaultDeleter() {
    return c10::GetDefaultCPUAllocator()->raw_deleter();
  }

  static void untrackAndFree(void* memory) {
    ffr_buffer_untrack(memory);
    defaultDeleter()(memory);
  }
};

} // namespace firefly
