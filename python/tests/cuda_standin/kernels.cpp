// Replacements for torch's CUDA kernels: the CPU kernel of the same operator, queued on the current stream.
//
// The host must know the output shapes at once, so it first runs the CPU kernel on zeros. It waits for the stream only if
// the result depends on the data, as it does on a GPU. Queued kernels do not keep their tensors alive, so memory that the
// caching allocator reuses too early gives wrong numbers.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Context.h>
#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/copy_native.h>
#include <ATen/ops/empty_like.h>
#include <ATen/ops/empty_strided.h>
#include <ATen/ops/from_blob.h>
#include <c10/core/DeviceGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>

#include <cstring>

#include "launch.h"

namespace {

using at::Tensor;
using c10::IValue;
using c10::OperatorHandle;
using torch::jit::Stack;
using TensorMap = std::function<Tensor(const Tensor&)>;

// Operators that launch no kernel. torch's own implementations work.
constexpr std::string_view kKeptPrefixes[] = {
    "aten::empty",     "aten::resize_",     "aten::set_",      "aten::record_stream",        "aten::is_pinned",
    "aten::is_set_to", "aten::_pin_memory", "aten::_local_scalar_dense", "aten::_efficientzerotensor"};

// Applies `map` to the tensors in a value, including those in lists.
IValue mapTensors(const IValue& value, const TensorMap& map) {
  if (value.isTensor()) return value.toTensor().defined() ? map(value.toTensor()) : value.toTensor();
  if (!value.isList()) return value;
  c10::impl::GenericList list(value.toList().elementType());
  for (const IValue& element : value.toListRef()) list.push_back(mapTensors(element, map));
  return list;
}

Stack mapTensors(const Stack& values, const TensorMap& map) {
  Stack mapped;
  for (const IValue& value : values) mapped.push_back(mapTensors(value, map));
  return mapped;
}

Tensor withFlagsOf(const Tensor& original, Tensor tensor) {
  tensor._set_conj(original.is_conj());
  tensor._set_neg(original.is_neg());
  return tensor;
}

Tensor hostView(const Tensor& tensor) {
  const auto options = at::TensorOptions(tensor.dtype());
  if (tensor.numel() == 0) return at::empty_strided(tensor.sizes(), tensor.strides(), options);
  return withFlagsOf(tensor, at::from_blob(const_cast<void*>(tensor.const_data_ptr()), tensor.sizes(), tensor.strides(), options));
}

// A host tensor with the same layout, and with the same data or zeros.
Tensor hostCopy(const Tensor& tensor, bool withData) {
  const Tensor copy = at::empty_strided(tensor.sizes(), tensor.strides(), at::TensorOptions(tensor.dtype()));
  if (const size_t bytes = copy.storage().nbytes())
    withData ? memcpy(copy.data_ptr(), tensor.const_data_ptr(), bytes) : memset(copy.data_ptr(), 0, bytes);
  return withFlagsOf(tensor, copy);
}

// One call of an operator.
class Launch {
 public:
  Launch(const OperatorHandle& op, Stack arguments) : op_(op), schema_(op.schema()), arguments_(std::move(arguments)) {
    findDevice();
  }

  Stack run() {
    const c10::DeviceGuard guard(*device_);
    replaceDeviceArguments();
    Stack results = inPlace() ? Stack(schema_.returns().size(), arguments_[0]) : allocateResults();
    const auto view = [](const Tensor& tensor) {
      if (tensor.is_cuda()) return hostView(tensor);
      // A launch copies host arguments. To release a tensor that Python has seen, the stream would need the GIL.
      Tensor copy = hostCopy(tensor, true);
      if (tensor.unsafeGetTensorImpl()->is_wrapped_number()) copy.unsafeGetTensorImpl()->set_wrapped_number(true);
      return copy;
    };
    auto body = [op = op_, arguments = mapTensors(arguments_, view), targets = mapTensors(results, view)] {
      std::vector<Tensor> computed;
      mapTensors(callOnCpu(op, arguments), [&](const Tensor& tensor) { return computed.emplace_back(tensor); });
      auto next = computed.begin();
      mapTensors(targets, [&](const Tensor& target) {
        const Tensor& value = *next++;
        return value.const_data_ptr() == target.const_data_ptr() ? target : target.copy_(value);
      });
    };
    standin::launch(stream().native_handle(), c10::toString(op_.operator_name()), std::move(body));
    return results;
  }

 private:
  static Stack callOnCpu(const OperatorHandle& op, Stack stack) {
    const at::AutoDispatchBelowADInplaceOrView noAutograd;
    op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), &stack);
    return stack;
  }

  c10::Stream stream() const {
    return c10::impl::VirtualGuardImpl(c10::kCUDA).getStream(*device_);
  }

  // Rejects tensors on other devices as CUDA kernels do. Scalars and indices may be on the host.
  void findDevice() {
    std::optional<c10::Device> other;
    for (size_t i = 0; i < arguments_.size(); i++) {
      if (arguments_[i].isDevice()) device_ = arguments_[i].toDevice();
      mapTensors(arguments_[i], [&](const Tensor& tensor) {
        if (tensor.is_cuda() && !device_) device_ = tensor.device();
        const bool allowed = tensor.is_cpu() ? tensor.dim() == 0 || schema_.arguments()[i].name() == "indices"
                                             : tensor.device() == device_;
        if (!allowed) other = tensor.device();
        return tensor;
      });
    }
    TORCH_CHECK(!other, schema_.name(), ": Expected all tensors to be on the same device, but found ", *device_, " and ", *other);
    if (!device_->has_index()) device_ = c10::impl::VirtualGuardImpl(c10::kCUDA).getDevice();
  }

  // Random numbers depend on the seed and offset of the device's generator, but differ from those of a GPU.
  void replaceDeviceArguments() {
    for (size_t i = 0; i < arguments_.size(); i++) {
      IValue& argument = arguments_[i];
      if (argument.isDevice()) argument = c10::Device(c10::kCPU);
      if (schema_.arguments()[i].name() != "generator") continue;
      at::Generator source = argument.isNone() ? at::globalContext().defaultGenerator(*device_) : argument.toGenerator();
      std::lock_guard<std::mutex> lock(source.mutex());
      argument = at::detail::createCPUGenerator(source.current_seed() * 1'000'003 + source.get_offset());
      source.set_offset(source.get_offset() + 4);
    }
  }

  bool inPlace() const {
    return schema_.name().back() == '_' && schema_.returns().size() <= 1;
  }

  bool dependsOnData() const {
    return op_.hasTag(at::Tag::data_dependent_output) || (op_.hasTag(at::Tag::dynamic_output_shape) && !indexesByNumber());
  }

  bool indexesByNumber() const {
    if (schema_.name() != "aten::index") return false;
    bool masked = false;
    mapTensors(arguments_[1], [&](const Tensor& index) {
      masked |= index.scalar_type() == at::kBool || index.scalar_type() == at::kByte;
      return index;
    });
    return !masked;
  }

  Stack allocateResults() {
    if (!dependsOnData()) {
      try {
        return trialRun(false);
      } catch (const c10::Error&) {
        // Zeros may be invalid input. If the arguments are wrong, the second attempt raises too.
      }
    }
    stream().synchronize();
    return trialRun(true);
  }

  // Runs the operator on host copies, and creates or resizes device tensors to match its results.
  Stack trialRun(bool withData) {
    std::vector<std::pair<Tensor, Tensor>> copies;
    const Stack results = callOnCpu(op_, mapTensors(arguments_, [&](const Tensor& tensor) {
      return tensor.is_cuda() ? copies.emplace_back(hostCopy(tensor, withData), tensor).first : tensor;
    }));
    for (const auto& [copy, original] : copies)
      if (copy.sizes() != original.sizes()) original.resize_(copy.sizes());
    Stack allocated;
    for (size_t i = 0; i < results.size(); i++)
      allocated.push_back(mapTensors(results[i], [&](const Tensor& result) {
        for (const auto& [copy, original] : copies)
          if (schema_.returns()[i].alias_info() && copy.is_same(result)) return original;
        return at::empty_like(result, result.options().device(*device_));
      }));
    return allocated;
  }

  const OperatorHandle op_;
  const c10::FunctionSchema& schema_;
  Stack arguments_;
  std::optional<c10::Device> device_;
};

void queuedKernel(const OperatorHandle& op, Stack* stack) {
  Stack results = Launch(op, torch::jit::pop(*stack, op.schema().arguments().size())).run();
  stack->insert(stack->end(), results.begin(), results.end());
}

// Between devices, torch's own code calls cudaMemcpyAsync and leaves conversions to copies within a device.
void copyKernel(const OperatorHandle& op, Stack* stack) {
  Tensor target = torch::jit::peek(*stack, 0, 3).toTensor();
  const Tensor source = torch::jit::peek(*stack, 1, 3).toTensor();
  const bool plain = target.dtype() == source.dtype() && target.sizes() == source.sizes() && target.is_contiguous() &&
      source.is_contiguous() && target.is_conj() == source.is_conj() && target.is_neg() == source.is_neg();
  if (target.device() == source.device() && !plain) return queuedKernel(op, stack);
  at::native::copy_(target, source, torch::jit::peek(*stack, 2, 3).toBool());
  torch::jit::drop(*stack, 2);
}

// The CPU kernel takes no generator, and would use the host's.
void dropoutKernel(const OperatorHandle&, Stack* stack) {
  const Stack arguments = torch::jit::pop(*stack, 3);
  const Tensor& input = arguments[0].toTensor();
  const double keep = arguments[2].isNone() || arguments[2].toBool() ? 1 - arguments[1].toDouble() : 1;
  const Tensor mask = at::empty_like(input, input.options().dtype(at::kBool)).bernoulli_(keep);
  torch::jit::push(*stack, input.mul(mask).mul_(keep == 0 ? 0 : 1 / keep), mask);
}

bool launchesKernels(const OperatorHandle& op) {
  const std::string& name = op.operator_name().name;
  if (!name.starts_with("aten::") || !op.hasSchema() || !op.hasKernelForDispatchKey(c10::DispatchKey::CUDA)) return false;
  for (const std::string_view prefix : kKeptPrefixes)
    if (name.starts_with(prefix)) return false;
  for (const c10::Argument& result : op.schema().returns())
    if (result.alias_info() && !result.alias_info()->isWrite()) return false; // a view
  return true;
}

struct IgnoreWarnings : c10::WarningHandler {
  void process(const c10::Warning&) override {}
};

__attribute__((constructor)) void replaceKernels() {
  IgnoreWarnings ignore; // about overriding kernels
  const c10::WarningUtils::WarningHandlerGuard guard(&ignore);
  auto& dispatcher = c10::Dispatcher::singleton();
  const auto replace = [&](const c10::OperatorName& name, c10::KernelFunction kernel) {
    // The handle is leaked to keep the registration.
    new c10::RegistrationHandleRAII(
        dispatcher.registerImpl(name, c10::DispatchKey::CUDA, std::move(kernel), std::nullopt, nullptr, "CUDA stand-in"));
  };
  for (const c10::OperatorName& name : dispatcher.getAllOpNames())
    if (launchesKernels(*dispatcher.findOp(name))) replace(name, c10::KernelFunction::makeFromBoxedFunction<&queuedKernel>());
  replace({"aten::copy_", ""}, c10::KernelFunction::makeFromBoxedFunction<&copyKernel>());
  replace({"aten::native_dropout", ""}, c10::KernelFunction::makeFromBoxedFunction<&dropoutKernel>());
  // These select operators that have no CPU kernel.
  at::globalContext().setUserEnabledCuDNN(false);
  at::globalContext().setSDPUseCuDNN(false);
  at::globalContext().setSDPUseFlash(false);
  at::globalContext().setSDPUseMemEfficient(false);
}

} // namespace
