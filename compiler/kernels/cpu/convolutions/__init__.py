"""Computes convolutions on CPUs by the algorithm that suits their shape.

Models call `lax.conv_general_dilated`, whether they are built in, written with Flax or
imported from PyTorch. The algorithm is chosen only when a step is lowered for a CPU, so
differentiation, `vmap`, the cost model and accelerators all see a plain convolution.

Start reading at `choice.py`. `patches.py`, `winograd.py` and `depthwise.py` have the
algorithms, and `chunks.py` has the loops that keep their arrays in the cache.
`folding.py` widens narrow layers, and `updates.py` speeds up the optimizer for kernels
that have their taps last.

Inside this package, an input is `[examples, *pixels, inputs]`, a kernel is
`[*taps, inputs, outputs]`, and an output is `[examples, *pixels, outputs]`. A *tap* is
one position in the kernel, and a *patch* holds the inputs under the kernel for one
pixel of the output.
"""

from diamond.compiler.kernels.cpu.convolutions.choice import convolve as convolve
from diamond.compiler.kernels.cpu.convolutions.choice import (
    factor_kernel_gradient as factor_kernel_gradient,
)
