// The interface through which the stand-in's kernels, its driver and its NCCL enqueue work.
#pragma once

#include <cstdint>
#include <functional>
#include <string>

namespace standin {

constexpr int kDevices = 8;
inline thread_local int currentDevice = 0;

// Enqueues `body` as a kernel of the current device. `stream` is a cudaStream_t. An exception from `body` fails the
// device for good, like a device-side assertion.
void launch(void* stream, const std::string& name, std::function<void()> body);

// Enqueues a write of a 32-bit word, or a wait until the word has reached the value.
void accessWord(void* stream, uint32_t* address, uint32_t value, bool writes);

// Frees device memory when the stream gets there, without waiting for the device.
void freeBehind(void* stream, void* pointer);

// The driver shuts down in an exit handler, before the destructors of shared libraries run.
bool hasShutDown();

} // namespace standin

extern "C" uint64_t standinContexts();
