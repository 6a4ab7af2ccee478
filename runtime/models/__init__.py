"""The built-in models, and modules as pure functions."""

from diamond.runtime.models.build import make_module_factory as make_module_factory
from diamond.runtime.models.functional import FunctionalModule as FunctionalModule
from diamond.runtime.models.functional import ModuleFactory as ModuleFactory
from diamond.runtime.models.functional import functionalize as functionalize
