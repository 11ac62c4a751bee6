// The differences between the supported versions of torch.
#pragma once

#include <torch/csrc/distributed/c10d/Types.hpp>
#include <torch/csrc/distributed/c10d/Work.hpp>
#include <torch/version.h>

#define FIREFLY_TORCH_SINCE(minor) (TORCH_VERSION_MAJOR > 2 || TORCH_VERSION_MINOR >= (minor))

#define FIREFLY_ABORT_HOOKS FIREFLY_TORCH_SINCE(14)
// How torch's flight recorder learns that an operation has ended: in 2.15 by hooks of the backend,
// then by the Work's getFutureResult().
#define FIREFLY_COMPLETION_HOOKS (FIREFLY_TORCH_SINCE(15) && !FIREFLY_TORCH_SINCE(16))

#if FIREFLY_ABORT_HOOKS
#include <torch/csrc/distributed/c10d/Hooks.hpp>
#endif

// Selects the name of a method that torch renamed in 2.14.
#if FIREFLY_TORCH_SINCE(14)
#define FIREFLY_RENAMED(current, former) current
#else
#define FIREFLY_RENAMED(current, former) former
#endif

namespace firefly {

#if FIREFLY_TORCH_SINCE(13)
using c10d::PreMulSumSupplement;
#else
using PreMulSumSupplement = c10d::NCCLPreMulSumSupplement;
#endif

#if FIREFLY_TORCH_SINCE(14)
inline constexpr auto kAllGatherCoalesced = c10d::OpType::ALLGATHER_INTO_TENSOR_COALESCED;
#else
inline constexpr auto kAllGatherCoalesced = c10d::OpType::COALESCED;
#endif

} // namespace firefly
