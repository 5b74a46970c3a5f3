// Gives torch the device "mps". The CPU computes.
// Like Apple's GPU, the device has its own random generator, and no float64 (aten/src/ATen/mps/EmptyTensor.cpp).
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>
#include <ATen/detail/MPSHooksInterface.h>
#include <ATen/native/CPUFallback.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/view_native.h>
#include <c10/core/CPUAllocator.h>

namespace at {
template <class T> using Maybe = std::optional<T>;
const Device GPU(kMPS, 0);

struct OneGpu : c10::impl::NoOpDeviceGuardImpl<kMPS> {
  Device getDevice() const override { return GPU; }
  Device exchangeDevice(Device) const override { return GPU; }
  Stream getStream(Device) const noexcept override { return Stream(Stream::DEFAULT, GPU); }
  Stream getDefaultStream(Device d) const override { return getStream(d); }
  Stream exchangeStream(Stream s) const noexcept override { return s; }
  void synchronizeDevice(const DeviceIndex) const override {}
  void record(void**, const Stream&, const DeviceIndex, const c10::EventFlag) const override {}
  void block(void*, const Stream&) const override {}
};
C10_REGISTER_GUARD_IMPL(MPS, OneGpu);

struct Heap : Allocator {
  DataPtr allocate(size_t n) override { void* p = calloc(n + 1, 1); return {p, p, free, GPU}; }
  void copy_data(void* a, const void* b, size_t n) const override { memcpy(a, b, n); }
} heap;
REGISTER_ALLOCATOR(kMPS, &heap)

struct MPSHooks : MPSHooksInterface {
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasMPS() const override { return true; }
  bool isOnMacOSorNewer(unsigned, unsigned) const override { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  void deviceSynchronize() const override {}
  void emptyCache() const override {}
  Allocator* getPinnedMemoryAllocator() const override { return c10::GetCPUAllocator(); }
  const Generator& getDefaultGenerator(DeviceIndex) const override { static auto g = detail::createCPUGenerator(); return g; }
};
REGISTER_MPS_HOOKS(MPSHooks);
namespace accelerator {  // replaces torch's function, which refuses this device in a build for CUDA
Maybe<DeviceType> getAccelerator(bool) { return kMPS; }
}

ScalarType check_dtype(Maybe<ScalarType> type) {
  TORCH_CHECK_TYPE(dtype_or_default(type) != kDouble, "Cannot convert a MPS Tensor to float64 dtype");
  return dtype_or_default(type);
}
Tensor empty_dense(IntArrayRef size, Maybe<ScalarType> type, Maybe<Layout>, Maybe<Device>, Maybe<bool>, Maybe<MemoryFormat> order) {
  return detail::empty_generic(size, &heap, DispatchKeySet(DispatchKey::MPS), check_dtype(type), order);
}
Tensor empty_with_strides(IntArrayRef size, IntArrayRef strides, Maybe<ScalarType> type, Maybe<Layout>, Maybe<Device>, Maybe<bool>) {
  return detail::empty_strided_generic(size, strides, &heap, DispatchKeySet(DispatchKey::MPS), check_dtype(type));
}

Tensor cpu_view(const Tensor& t) { return from_blob(t.data_ptr(), t.sizes(), t.strides(), TensorOptions(t.dtype())); }
Tensor copy_values(const Tensor& a, const Tensor& b, bool) { cpu_view(b).copy_(cpu_view(a)); return b; }
Tensor& assign(Tensor& b, const Tensor& a, bool) { copy_values(a, b, false); return b; }
const Tensor& resize_tensor(const Tensor& t, IntArrayRef size, Maybe<MemoryFormat>) {
  if (t.sizes() == size) return t;
  t.unsafeGetTensorImpl()->set_storage_keep_dtype(empty_dense(size, t.scalar_type(), {}, {}, {}, {}).storage());
  t.unsafeGetTensorImpl()->set_storage_offset(0);
  t.unsafeGetTensorImpl()->set_sizes_contiguous(size);
  return t;
}
Tensor resize_and_copy(const Tensor& a, const Tensor& b) { return copy_values(a, resize_tensor(b, a.sizes(), {}), false); }
Tensor& set_storage(Tensor& t, Storage s, int64_t offset, IntArrayRef size, IntArrayRef strides) {
  t.unsafeGetTensorImpl()->set_storage_keep_dtype(s);
  if (strides.empty()) t.unsafeGetTensorImpl()->set_sizes_contiguous(size);
  else t.unsafeGetTensorImpl()->set_sizes_and_strides(size, strides, offset);
  return t;
}
Tensor& set_whole_storage(Tensor& t, Storage s) { return set_storage(t, s, 0, {int64_t(s.nbytes() / t.itemsize())}, {1}); }

void swap_generators() {
  Generator cpu = detail::getDefaultCPUGenerator(), gpu = detail::getMPSHooks().getDefaultGenerator(0);
  Tensor state = cpu.get_state();
  cpu.set_state(gpu.get_state());
  gpu.set_state(state);
}
void on_cpu(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  bool is_random = op.hasTag(Tag::nondeterministic_seeded);
  if (is_random) swap_generators();
  native::cpu_fallback(op, stack);
  if (is_random) swap_generators();
}

TORCH_LIBRARY_IMPL(_, MPS, m) { m.fallback(torch::CppFunction::makeFromBoxedFunction<&on_cpu>()); }
TORCH_LIBRARY_IMPL(aten, MPS, m) {
  m.impl("empty.memory_format", empty_dense); m.impl("empty_strided", empty_with_strides); m.impl("resize_", resize_tensor);
  m.impl("copy_", assign); m.impl("_copy_from", copy_values); m.impl("_copy_from_and_resize", resize_and_copy);
  m.impl("set_.source_Storage_storage_offset", set_storage); m.impl("set_.source_Storage", set_whole_storage);
  m.impl("view", native::view); m.impl("as_strided", native::as_strided_tensorimpl); m.impl("_reshape_alias", native::_reshape_alias);
}
}
