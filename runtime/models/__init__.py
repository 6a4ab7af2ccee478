"""Built-in Flax NNX models, and the conversion of any NNX module to pure functions.

`make_module_factory` constructs an MLP, ConvNet, ResNet or transformer from its
configuration. `functionalize` turns such a factory, or a user-defined module, into the
`init` and `apply` functions that the compiler works with.
"""

from diamond.runtime.models.build import make_module_factory as make_module_factory
from diamond.runtime.models.functional import FunctionalModule as FunctionalModule
from diamond.runtime.models.functional import ModuleFactory as ModuleFactory
from diamond.runtime.models.functional import functionalize as functionalize
