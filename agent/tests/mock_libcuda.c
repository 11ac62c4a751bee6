// A mock of the CUDA driver for the GPU test of `ff node validate`. It has two devices in host
// memory, and computes the test kernel in C. -DFAULT=... gives the second device a defect.

#include <stdint.h>
#include <stdlib.h>
#include <string.h>

enum { NONE, COPY, KERNEL, LAUNCH };
enum { INVALID_VALUE = 1, LAUNCH_FAILED = 719 };

static int current;
static uint32_t *memory;

static int has(int fault) { return FAULT == fault && current == 1; }

int cuInit(unsigned flags) { return flags ? INVALID_VALUE : 0; }
int cuDeviceGetCount(int *count) { *count = 2; return 0; }
int cuDeviceGet(int *device, int ordinal) { *device = ordinal; return 0; }
int cuCtxCreate_v2(void **context, unsigned flags, int device) { *context = &current; current = device; return 0; }
int cuCtxDestroy_v2(void *context) { free(memory); return context == &current ? 0 : INVALID_VALUE; }
int cuCtxSynchronize(void) { return has(LAUNCH) ? LAUNCH_FAILED : 0; }
int cuMemAlloc_v2(uint64_t *buffer, size_t bytes) { *buffer = (uint64_t)(memory = malloc(bytes)); return 0; }
int cuMemcpyDtoH_v2(void *to, uint64_t from, size_t bytes) { memcpy(to, (void *)from, bytes); return 0; }
int cuModuleLoadData(void **module, const void *image) { *module = (void *)image; return 0; }

int cuMemcpyHtoD_v2(uint64_t to, const void *from, size_t bytes) {
    memcpy((void *)to, from, bytes);
    memory[7] ^= has(COPY);
    return 0;
}

int cuModuleGetFunction(void **function, void *module, const char *name) {
    *function = strstr(module, name);
    return *function ? 0 : INVALID_VALUE;
}

int cuLaunchKernel(void *function, unsigned grid_x, unsigned grid_y, unsigned grid_z, unsigned block_x,
                   unsigned block_y, unsigned block_z, unsigned shared, void *stream, void **parameters,
                   void **extra) {
    uint32_t *words = (uint32_t *)*(uint64_t *)parameters[0];
    for (uint32_t i = 0; i < grid_x * block_x; i++) words[i] = words[i] * 1664525 + i;
    words[7] ^= has(KERNEL);
    return grid_y * grid_z * block_y * block_z == 1 ? 0 : INVALID_VALUE;
}

int cuGetErrorName(int code, const char **name) {
    *name = code == LAUNCH_FAILED ? "CUDA_ERROR_LAUNCH_FAILED" : NULL;
    return *name ? 0 : INVALID_VALUE;
}
