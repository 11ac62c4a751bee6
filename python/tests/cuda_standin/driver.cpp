// The functions of the CUDA driver, on top of the stand-in's runtime. The real header checks their signatures.
#include <cuda.h>
#include <cuda_runtime_api.h>

#include <cstdio>
#include <vector>

#include "launch.h"

namespace {

CUcontext contextOf(int device) { return reinterpret_cast<CUcontext>(intptr_t(device + 1)); }
void* pointer(CUdeviceptr address) { return reinterpret_cast<void*>(address); }

thread_local std::vector<int> outerDevices;

// The two APIs share their error numbers, but the driver leaves the runtime's last error alone.
CUresult result(cudaError_t error) {
  if (error != cudaSuccess && error != cudaErrorNotReady) cudaGetLastError();
  return CUresult(error);
}

} // namespace

extern "C" {

CUresult cuInit(unsigned) { return CUDA_SUCCESS; }

CUresult cuGetErrorString(CUresult, const char** text) {
  *text = "error in the CUDA stand-in";
  return CUDA_SUCCESS;
}

// -- devices and contexts

CUresult cuDeviceGet(CUdevice* device, int ordinal) {
  *device = ordinal;
  return ordinal >= 0 && ordinal < standin::kDevices ? CUDA_SUCCESS : CUDA_ERROR_INVALID_DEVICE;
}

CUresult cuDeviceGetName(char* name, int length, CUdevice) {
  snprintf(name, length, "CUDA stand-in");
  return CUDA_SUCCESS;
}

CUresult cuDeviceGetPCIBusId(char* address, int length, CUdevice device) {
  snprintf(address, length, "0000:%02X:00.0", 0x19 + device);
  return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned* flags, int* active) {
  if (standin::hasShutDown()) return CUDA_ERROR_DEINITIALIZED;
  *flags = 0;
  *active = standinContexts() >> device & 1;
  return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxRetain(CUcontext* context, CUdevice device) {
  *context = contextOf(device);
  return CUDA_SUCCESS;
}

CUresult cuCtxGetCurrent(CUcontext* context) {
  *context = standinContexts() >> standin::currentDevice & 1 ? contextOf(standin::currentDevice) : nullptr;
  return CUDA_SUCCESS;
}

CUresult cuCtxPushCurrent(CUcontext context) {
  outerDevices.push_back(standin::currentDevice);
  return result(cudaSetDevice(reinterpret_cast<intptr_t>(context) - 1));
}

CUresult cuCtxPopCurrent(CUcontext* context) {
  *context = contextOf(standin::currentDevice);
  standin::currentDevice = outerDevices.back();
  outerDevices.pop_back();
  return CUDA_SUCCESS;
}

CUresult cuThreadExchangeStreamCaptureMode(CUstreamCaptureMode* mode) {
  return result(cudaThreadExchangeStreamCaptureMode(reinterpret_cast<cudaStreamCaptureMode*>(mode)));
}

// -- memory

CUresult cuMemAlloc(CUdeviceptr* address, size_t bytes) { return result(cudaMalloc(reinterpret_cast<void**>(address), bytes)); }
CUresult cuMemFree(CUdeviceptr address) { return result(cudaFree(pointer(address))); }
CUresult cuMemAllocAsync(CUdeviceptr* address, size_t bytes, CUstream) { return cuMemAlloc(address, bytes); }

CUresult cuMemFreeAsync(CUdeviceptr address, CUstream stream) {
  standin::freeBehind(stream, pointer(address));
  return CUDA_SUCCESS;
}

CUresult cuMemHostRegister(void* host, size_t bytes, unsigned flags) { return result(cudaHostRegister(host, bytes, flags)); }
CUresult cuMemHostUnregister(void* host) { return result(cudaHostUnregister(host)); }

CUresult cuMemHostGetDevicePointer(CUdeviceptr* address, void* host, unsigned) {
  cudaPointerAttributes attributes;
  cudaPointerGetAttributes(&attributes, host);
  *address = reinterpret_cast<CUdeviceptr>(host);
  return attributes.type == cudaMemoryTypeHost ? CUDA_SUCCESS : CUDA_ERROR_INVALID_VALUE;
}

CUresult cuMemcpyAsync(CUdeviceptr to, CUdeviceptr from, size_t bytes, CUstream stream) {
  return result(cudaMemcpyAsync(pointer(to), pointer(from), bytes, cudaMemcpyDefault, stream));
}

// -- streams and events

CUresult cuStreamCreate(CUstream* stream, unsigned flags) { return result(cudaStreamCreateWithFlags(stream, flags)); }
CUresult cuStreamDestroy(CUstream stream) { return result(cudaStreamDestroy(stream)); }
CUresult cuStreamQuery(CUstream stream) { return result(cudaStreamQuery(stream)); }
CUresult cuStreamSynchronize(CUstream stream) { return result(cudaStreamSynchronize(stream)); }
CUresult cuStreamWaitEvent(CUstream stream, CUevent event, unsigned flags) { return result(cudaStreamWaitEvent(stream, event, flags)); }
CUresult cuEventCreate(CUevent* event, unsigned flags) { return result(cudaEventCreateWithFlags(event, flags)); }
CUresult cuEventDestroy(CUevent event) { return result(cudaEventDestroy(event)); }
CUresult cuEventRecord(CUevent event, CUstream stream) { return result(cudaEventRecord(event, stream)); }

CUresult cuStreamIsCapturing(CUstream stream, CUstreamCaptureStatus* status) {
  return result(cudaStreamIsCapturing(stream, reinterpret_cast<cudaStreamCaptureStatus*>(status)));
}

CUresult cuStreamWaitValue32(CUstream stream, CUdeviceptr address, cuuint32_t value, unsigned) {
  standin::accessWord(stream, static_cast<uint32_t*>(pointer(address)), value, false);
  return CUDA_SUCCESS;
}

CUresult cuStreamWriteValue32(CUstream stream, CUdeviceptr address, cuuint32_t value, unsigned) {
  standin::accessWord(stream, static_cast<uint32_t*>(pointer(address)), value, true);
  return CUDA_SUCCESS;
}

} // extern "C"
