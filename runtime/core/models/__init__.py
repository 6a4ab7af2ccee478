"""Defines the built-in Flax NNX models, and converts any NNX module to pure functions.

Start reading at `build.py`, which constructs a model from its configuration: `mlp.py`,
`convnet.py`, `resnet.py`, `clicks.py`, `transformer.py`, or its mixture of experts in
`mixture.py`. Their parts are in `layers.py`, `attention.py` and `blocks.py`, and
`initial_noise.py` draws their weights. `adapters.py` can add low-rank adapters to any
model, and `stacked.py` prepares one for a pipeline.
For stages on hosts of their own, `deep_transformer.py` builds only one block at first.

`functional.py` then turns such a model, or a user's own, into the `init` and `apply`
functions that the compiler works with. `variables.py` carries state such as batch
statistics, and `dim_names.py` reads the names by which parameters are sharded.
`example_keys.py` and `sharded_layers.py` keep dropout and normalization independent of
how a batch is divided among devices.

`weight_trace.py`, `block_chains.py` and `traced_blocks.py` find the repeated layers of
a user's model in its trace, and run them in a loop, under `remat` or one at a time.
`roles/` reads from that trace what each array is, by which `traced_adapters.py` and
`factored_products.py` adapt the matrices that no known layer holds.
"""

from diamond.runtime.core.models.build import make_module_factory as make_module_factory
from diamond.runtime.core.models.functional import FunctionalModule as FunctionalModule
from diamond.runtime.core.models.functional import ModuleFactory as ModuleFactory
from diamond.runtime.core.models.functional import functionalize as functionalize
