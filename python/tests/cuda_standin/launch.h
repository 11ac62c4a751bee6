// The interface through which the stand-in's kernels and its NCCL enqueue work.
#pragma once

#include <functional>
#include <string>

namespace standin {

// Enqueues `body` as a kernel of the current device. `stream` is a cudaStream_t. An exception from `body` fails the
// device for good, like a device-side assertion.
void launch(void* stream, const std::string& name, std::function<void()> body);

} // namespace standin
