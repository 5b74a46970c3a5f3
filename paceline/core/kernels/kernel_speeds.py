"""Measures the kernels for matrix products once for each processor and torch version, and remembers the result.

Kernels round differently, so a run can only be repeated exactly if the choice never changes.
"""

from __future__ import annotations

import math
import os
import time
from contextlib import suppress
from zlib import crc32

import msgspec
import torch
from torch import Tensor

from paceline.core.kernels.matrix_kernels import Kernel, bf16_product, onednn_product, standard_product
from paceline.core.process.machine_directories import find_writable_cache
from paceline.system.file_io import open_file
from paceline.system.file_locks import lock_file
from paceline.system.host_identity import describe_processor

MIN_SPEEDUP = 1.15
_NUM_REPEATS = 7
_SHAPE = (256, 384, 768)  # rows, inputs and outputs of the measured linear layer
_FLOAT32_TOLERANCE = 1e-5  # of the relative error; float32 has 4e-7 here, and TF32 3e-4
_BF16_TOLERANCE = 1e-2


class KernelSpeeds(msgspec.Struct, frozen=True):
    """Speeds as multiples of the standard kernel's. 0 means that a kernel is missing, or that its results are wrong."""

    onednn: float = 0.0
    bf16: float = 0.0

    @property
    def is_onednn_faster(self) -> bool:
        return self.onednn >= MIN_SPEEDUP

    @property
    def bf16_speedup(self) -> float:
        """Over the float32 kernel that is chosen."""
        return self.bf16 / (self.onednn if self.is_onednn_faster else 1.0)

    @property
    def is_bf16_faster(self) -> bool:
        return self.bf16_speedup >= MIN_SPEEDUP


def speeds_path() -> str:
    key = f"{describe_processor()} {torch.backends.cpu.get_cpu_capability()} {torch.__version__}"
    return f"{find_writable_cache()}/.kernels/{crc32(key.encode()):08x}.json"


def find_speeds() -> KernelSpeeds:
    """Returns the remembered speeds, or measures them while other processes wait. Without a writable cache, returns
    speeds that keep the standard kernel."""
    path = speeds_path()
    with suppress(OSError, msgspec.DecodeError), os.fdopen(open_file(path, os.O_RDONLY), "rb") as file:
        return msgspec.json.decode(file.read(), type=KernelSpeeds)
    with suppress(OSError):
        os.makedirs(os.path.dirname(path), exist_ok=True)
        with os.fdopen(open_file(path, os.O_RDWR | os.O_CREAT), "r+b", buffering=0) as file:
            lock_file(file.fileno())
            with suppress(msgspec.DecodeError):
                return msgspec.json.decode(file.read(), type=KernelSpeeds)
            speeds = measure_speeds()
            file.seek(0)
            file.truncate()
            file.write(msgspec.json.encode(speeds))
            return speeds
    return KernelSpeeds()


def measure_speeds() -> KernelSpeeds:
    """Times the forward and the backward pass of a linear layer on one thread. Takes about 0.1 s."""
    if not torch.backends.mkldnn.is_available():
        return KernelSpeeds()
    generator = torch.Generator()
    rows, inputs, outputs = _SHAPE
    batch, weight, bias, gradient = (
        torch.randn(shape, generator=generator, dtype=torch.float32, device="cpu")
        for shape in ((rows, inputs), (outputs, inputs), (outputs,), (rows, outputs))
    )
    products = [(batch, weight.t(), bias), (gradient, weight, None), (gradient.t(), batch, None)]
    tolerances = {standard_product: math.inf, onednn_product: _FLOAT32_TOLERANCE}
    if torch.ops.mkldnn._is_mkldnn_bf16_supported():  # otherwise torch's fallback takes seconds
        tolerances[bf16_product] = _BF16_TOLERANCE
    num_threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        best_s = {
            kernel: math.inf
            for kernel, tolerance in tolerances.items()
            if all(is_accurate(kernel, *operands, tolerance) for operands in products)
        }
        for _ in range(_NUM_REPEATS):  # alternates the kernels, so that a busy moment slows all of them
            for kernel in best_s:
                best_s[kernel] = min(best_s[kernel], _time_s(kernel, products))
    finally:
        torch.set_num_threads(num_threads)
    speeds = (best_s[standard_product] / best_s.get(kernel, math.inf) for kernel in (onednn_product, bf16_product))
    return KernelSpeeds(*(round(speed, 2) for speed in speeds))


def is_accurate(kernel: Kernel, left: Tensor, right: Tensor, bias: Tensor | None, tolerance: float) -> bool:
    """True if the kernel runs, and its result has at most this relative error from the result in float64."""
    exact = standard_product(left.double(), right.double(), None if bias is None else bias.double())
    with suppress(RuntimeError, AttributeError):  # oneDNN's operator is private, so a new torch may change it
        return bool((kernel(left, right, bias) - exact).norm() <= tolerance * exact.norm())
    return False


def _time_s(kernel: Kernel, products: list[tuple[Tensor, Tensor, Tensor | None]]) -> float:
    start_s = time.perf_counter()
    for operands in products:
        kernel(*operands)
    return time.perf_counter() - start_s
