// Tensors to buffers of the core: what may be passed as it is, what must be copied, what is refused.
#pragma once

#include <ATen/ATen.h>
#include <ATen/DeviceAccelerator.h>
#include <c10/util/Exception.h>
#include <torch/csrc/distributed/c10d/Types.hpp>

#include <vector>

#include "kinds.h"

namespace firefly {

// c10d numbers its reduce ops as the core does, so they pass through as they are.
static_assert(int(c10d::ReduceOp::SUM) == FFR_SUM && int(c10d::ReduceOp::AVG) == FFR_AVG);
static_assert(int(c10d::ReduceOp::PRODUCT) == FFR_PRODUCT && int(c10d::ReduceOp::MIN) == FFR_MIN);
static_assert(int(c10d::ReduceOp::MAX) == FFR_MAX && int(c10d::ReduceOp::BAND) == FFR_BAND);
static_assert(int(c10d::ReduceOp::BOR) == FFR_BOR && int(c10d::ReduceOp::BXOR) == FFR_BXOR);
static_assert(int(c10d::ReduceOp::PREMUL_SUM) == FFR_PREMUL_SUM);

// How the core sees a tensor's elements.
struct Element {
  int32_t dtype;
  uint64_t units; // core elements per torch element
};

// `moved`: the operation only moves bytes, so a type that the core does not know travels as bytes.
inline Element element(const Tensor& tensor, bool moved, const char* op) {
  using S = at::ScalarType;
  switch (tensor.scalar_type()) {
    case S::Byte: return {FFR_U8, 1};
    case S::Char: return {FFR_I8, 1};
    case S::Short: return {FFR_I16, 1};
    case S::Int: return {FFR_I32, 1};
    case S::Long: return {FFR_I64, 1};
    case S::UInt16: return {FFR_U16, 1};
    case S::UInt32: return {FFR_U32, 1};
    case S::UInt64: return {FFR_U64, 1};
    case S::Bool: return {FFR_BOOL, 1};
    case S::Half: return {FFR_F16, 1};
    case S::BFloat16: return {FFR_BF16, 1};
    case S::Float: return {FFR_F32, 1};
    case S::Double: return {FFR_F64, 1};
    case S::ComplexFloat: return {FFR_COMPLEX64, 1};
    case S::ComplexDouble: return {FFR_COMPLEX128, 1};
    case S::Float8_e4m3fn: return {FFR_F8E4M3FN, 1};
    case S::Float8_e5m2: return {FFR_F8E5M2, 1};
    default:
      TORCH_CHECK_NOT_IMPLEMENTED(
          moved, "ffreduce ", op, ": elements of type ", tensor.scalar_type(), " cannot be reduced");
      return {FFR_U8, uint64_t(tensor.element_size())};
  }
}

inline void checkPlace(const Tensor& tensor, const char* op) {
  TORCH_CHECK_VALUE(tensor.defined(), "ffreduce ", op, ": got an undefined tensor");
  TORCH_CHECK_NOT_IMPLEMENTED(
      tensor.layout() == at::kStrided, "ffreduce ", op, ": only dense tensors are supported, got layout ",
      tensor.layout(), "; call .to_dense() first (allreduce with SUM takes sparse tensors as they are)");
  TORCH_CHECK_VALUE(
      tensor.device().is_cpu() || at::accelerator::isAccelerator(tensor.device().type()), "ffreduce ", op,
      ": only tensors of the CPU and of an accelerator are supported, got one on ", tensor.device(),
      "; move it with .cpu()");
}

// Whether a tensor of the CPU has all of its memory to itself, though not in the order of its elements, as a transposed one.
// Then other ranks may have theirs in another order, and what goes between them is a copy in the usual one.
inline bool isTurned(const Tensor& tensor) {
  return tensor.defined() && tensor.layout() == at::kStrided && tensor.device().is_cpu() && !tensor.is_conj() &&
      !tensor.is_neg() && !tensor.is_contiguous() && tensor.is_non_overlapping_and_dense();
}

// A tensor that the operation writes: it must be used in place.
inline const Tensor& writable(const Tensor& tensor, const char* op, bool elementwise) {
  checkPlace(tensor, op);
  const auto format = elementwise ? tensor.suggest_memory_format() : at::MemoryFormat::Contiguous;
  TORCH_CHECK_VALUE(
      tensor.is_contiguous(format) && !tensor.is_conj() && !tensor.is_neg(), "ffreduce ", op,
      ": the tensor that receives the result must be contiguous, got sizes ", tensor.sizes(),
      " strides ", tensor.strides(), "; pass .contiguous() and copy the result back");
  return tensor;
}

// A tensor that the operation only reads: what is not contiguous is copied.
inline Tensor readable(const Tensor& tensor, const char* op) {
  checkPlace(tensor, op);
  return tensor.resolve_conj().resolve_neg().contiguous();
}

// A digest of the memory order of a tensor that is not row-major. It is never 0.
inline uint16_t layoutOf(const Tensor& tensor) {
  uint64_t digest = 0;
  for (int64_t dim = 0; dim < tensor.dim(); dim++)
    if (tensor.size(dim) > 1) digest = (digest * 1000003 + tensor.size(dim)) * 1000003 + tensor.stride(dim);
  return digest % UINT16_MAX + 1;
}

// One operation before it is submitted.
struct Call {
  ffr_args args{};
  std::vector<ffr_buf> in, out;
  Tensors keep;    // read by the operation
  Tensors results; // written by it, in the order in which torch wants them back
  std::vector<std::pair<Tensor, Tensor>> back; // when all is done the second is copied to the first
  const char* name;
  bool moved;
  uint64_t bytesIn = 0, bytesOut = 0;
  at::ScalarType type = at::ScalarType::Undefined;
  c10::Device device = at::kCPU; // where the buffers are
  std::exception_ptr unusable;   // why a tensor cannot be accessed, as after a failed collective

  Call(ffr_op_kind kind, const char* name) : name(name) {
    args.struct_size = sizeof args;
    args.kind = kind;
    moved = !(kind == FFR_ALLREDUCE || kind == FFR_REDUCE || kind == FFR_REDUCE_SCATTER ||
              kind == FFR_ALLREDUCE_LEAVES);
  }

  // The core's arguments, without a callback. They point into this call.
  ffr_args arguments(milliseconds timeout) const {
    ffr_args all = args;
    all.in = in.data();
    all.in_n = in.size();
    all.out = out.data();
    all.out_n = out.size();
    all.timeout_ms = uint64_t(timeout.count());
    return all;
  }

  ffr_buf buffer(const Tensor& tensor, uint64_t elements, uint64_t offset) {
    if (type == at::ScalarType::Undefined) {
      type = tensor.scalar_type();
      args.dtype = element(tensor, moved, name).dtype;
      device = tensor.device();
    }
    TORCH_CHECK_VALUE(
        device == tensor.device(), "ffreduce ", name, ": tensors on different devices: ", device, " and ",
        tensor.device());
    TORCH_CHECK_VALUE(
        type == tensor.scalar_type(), "ffreduce ", name, ": tensors of different types: ", type,
        " and ", tensor.scalar_type());
    // Only channels_last device tensors get here uncopied. The ranks compare their layouts, because a copy needs a kernel.
    if (!tensor.is_contiguous()) args.tag = layoutOf(tensor);
    const uint64_t size = tensor.element_size();
    char* base = nullptr;
    try {
      if (elements) base = static_cast<char*>(tensor.data_ptr()) + offset * size;
    } catch (const c10::Error&) {
      unusable = std::current_exception();
    }
    return {base, elements * element(tensor, moved, name).units};
  }

  void addIn(const Tensor& tensor, uint64_t elements, uint64_t offset = 0) {
    in.push_back(buffer(tensor, elements, offset));
    bytesIn += elements * tensor.element_size();
  }
  void addOut(const Tensor& tensor, uint64_t elements, uint64_t offset = 0) {
    out.push_back(buffer(tensor, elements, offset));
    bytesOut += elements * tensor.element_size();
  }
  // A tensor that is read.
  void reads(const Tensor& tensor) {
    keep.push_back(readable(tensor, name));
    addIn(keep.back(), keep.back().numel());
  }
  // Adds a result. Returns the contiguous tensor that is written in its place, and has its content.
  Tensor addResult(const Tensor& tensor, bool elementwise = false) {
    Tensor place = tensor;
    if (isTurned(tensor)) {
      place = tensor.detach().contiguous();
      back.emplace_back(tensor, place);
    }
    writable(place, name, elementwise);
    results.push_back(tensor);
    return place;
  }
  // A tensor that is written as one buffer.
  Tensor writes(const Tensor& tensor, bool elementwise = false) {
    const Tensor place = addResult(tensor, elementwise);
    addOut(place, place.numel());
    return place;
  }
  // A tensor that is read and written in place.
  void updates(const Tensor& tensor) {
    const Tensor place = writes(tensor, true);
    addIn(place, place.numel());
  }
};

} // namespace firefly
