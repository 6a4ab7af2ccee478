"""Diamond compiles declarative distributed training schemes to JAX programs.

A scheme describes the model, the data, the device mesh, and how replicas of the model
are synchronized along each mesh axis. Get one from `load` or `loads`, or build a
`Scheme` in Python. Then train it with `run`, `compare` it with others, or use `compile`
and write your own loop.

All names are imported lazily. The command line depends on this: it must be ready to
handle Ctrl-C before any slow import begins.
"""

# Type checkers recognize this name. Importing it from `typing` would take longer than
# running the rest of this file.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from diamond import exchange as exchange
    from diamond.api import compile as compile
    from diamond.api import load as load
    from diamond.api import loads as loads
    from diamond.api import open_data as open_data
    from diamond.api import restore as restore
    from diamond.api import run as run
    from diamond.comparison import Comparison as Comparison
    from diamond.comparison import compare as compare
    from diamond.compiler.program.certificate.certify import Certificate as Certificate
    from diamond.compiler.program.certificate.certify import (
        CertificateError as CertificateError,
    )
    from diamond.compiler.program.program import Program as Program
    from diamond.compiler.step.mean import Mean as Mean
    from diamond.compiler.step.state import State as State
    from diamond.compiler.step.task import gather_batch as gather_batch
    from diamond.dsl.check.include import preset as preset
    from diamond.dsl.diagnostics.diagnostic import Diagnostic as Diagnostic
    from diamond.dsl.diagnostics.diagnostic import SchemeError as SchemeError
    from diamond.dsl.plugins import codec as codec
    from diamond.dsl.plugins import data as data
    from diamond.dsl.plugins import loss as loss
    from diamond.dsl.plugins import model as model
    from diamond.dsl.plugins import optimizer as optimizer
    from diamond.dsl.plugins import rule as rule
    from diamond.dsl.plugins import topology as topology
    from diamond.dsl.vocabulary import *
    from diamond.dsl.vocabulary.external_models.hugging_face import (
        read_transformer as read_transformer,
    )
    from diamond.dsl.vocabulary.scheme import student_of as student_of
    from diamond.runtime.core.data.python.user_arrays import Padded as Padded
    from diamond.runtime.core.data.python.user_data import dataset as dataset
    from diamond.runtime.core.models.attention import (
        causal_attention as causal_attention,
    )
    from diamond.runtime.core.training.result import TrainingResult as TrainingResult
    from diamond.runtime.extensions.statistics.build import sums as sums
    from diamond.runtime.failures import DataError as DataError
    from diamond.runtime.failures import Failure as Failure
    from diamond.runtime.tools.monitoring.tensorboard import tensorboard as tensorboard
    from diamond.search import sweep as sweep
    from diamond.trained import export as export
    from diamond.trained import predict as predict
    from diamond.trained import sample as sample
    from diamond.trained import tabulate as tabulate

# Public names by defining module. `_load_terms` supplies the remaining classes.
_EXPORTS = {
    "api": ["compile", "load", "loads", "open_data", "restore", "run"],
    "comparison": ["Comparison", "compare"],
    "compiler.program.certificate.certify": ["Certificate", "CertificateError"],
    "compiler.program.program": ["Program"],
    "compiler.step.mean": ["Mean"],
    "compiler.step.state": ["State"],
    "compiler.step.task": ["gather_batch"],
    "dsl.check.include": ["preset"],
    "dsl.diagnostics.diagnostic": ["Diagnostic", "SchemeError"],
    "dsl.plugins": ["codec", "data", "loss", "model", "optimizer", "rule", "topology"],
    "dsl.vocabulary.hardware": ["Price"],
    "dsl.vocabulary.external_models.hugging_face": ["read_transformer"],
    "runtime.core.data.python.user_arrays": ["Padded"],
    "runtime.core.data.python.user_data": ["dataset"],
    "runtime.core.models.attention": ["causal_attention"],
    "runtime.extensions.statistics.build": ["sums"],
    "runtime.failures": ["DataError", "Failure"],
    "runtime.core.training.result": ["TrainingResult"],
    "runtime.tools.monitoring.tensorboard": ["tensorboard"],
    "search": ["sweep"],
    "trained": ["export", "predict", "sample", "tabulate"],
    "dsl.vocabulary": ["Axis", "Link", "Parallel", "Policy", "Replicas", "Shard"],
    "dsl.vocabulary.phases": [
        "AUTO",
        "Epochs",
        "Percent",
        "Rounds",
        "Scheduled",
        "Tokens",
    ],
    "dsl.vocabulary.scheme": ["Scheme", "student_of"],
    "dsl.vocabulary.training": ["Call", "Distill", "Train"],
    "dsl.vocabulary.vary": ["Choice", "Range"],
}
_MODULE_BY_NAME = {name: module for module, names in _EXPORTS.items() for name in names}
# What `from diamond import *` binds, without importing JAX. It never grows, since a new
# name could replace one of the importing script's.
_STAR_NAMES = """
    AUTO Accuracy AllReduce Arrays Asynchronous Auroc Average Axis Best
    BinaryCrossEntropy Bmuf ByColumn ByLoss ByRate Call Cast Choice Clicks Coded
    Components ConvNet Crop CrossEntropy Delays Dgc Diagnostic Digits Dirichlet Distill
    Elastic Ema Ensemble Epochs Even Expert F1 Factors Features Files Flip Gossip
    Gradiveq Hogwild Hosts Huber Images Int4 Int8 KMeans Labels Linear LinearScaling
    Link Llama3Scaling Local Logistic Lora MeanAbsoluteError MeanSquaredError Mlp
    Nesterov NoCompression OneBit Parallel ParameterServer Patience Perplexity Pipeline
    Pipelined Policy Population PowerSgd Price Proximal Qsgd Quorum R2 RandomK Range
    Replicas ResNet Rows Scaffold Scheduled Scheme SchemeError Sequence Shard Sign
    SlowMo StaleSynchronous Synchronous Table Tensor Ternary Text TileTopK TopK
    TopKAccuracy Train Transformer Zero
"""


def _load_terms() -> "dict[str, type]":
    """Returns the classes of the language's terms, such as `Gossip`, by class name."""
    from diamond.dsl.vocabulary.plugins import PluginTerm
    from diamond.dsl.vocabulary.registry import FAMILIES

    terms = [row.term for family in FAMILIES.values() for row in family]
    # A plugin's codec called `log` must not hide the built-in transform `Log`.
    built_in = [term for term in terms if not issubclass(term, PluginTerm)]
    return {term.__name__: term for term in terms + built_in}


def __dir__() -> list[str]:
    """Lists the public names."""
    return sorted({*_MODULE_BY_NAME, *_load_terms(), "exchange"})


def __getattr__(name: str) -> "Any":
    """Imports a public name on access (PEP 562)."""
    import importlib

    if name == "__version__":
        return importlib.import_module("importlib.metadata").version("diamondc")
    if name in ("exchange", "runtime"):
        return importlib.import_module(f"diamond.{name}")
    if name == "__all__":
        return _STAR_NAMES.split()
    if name in _MODULE_BY_NAME:
        from diamond.runtime.base.system.libraries import explain_library_errors

        with explain_library_errors():
            module = importlib.import_module(f"diamond.{_MODULE_BY_NAME[name]}")
        return getattr(module, name)
    # Terms are classes, so a lowercase name need not trigger the vocabulary's import.
    if name[:1].isupper() and (term := _load_terms().get(name)):
        return term
    raise AttributeError(f"module `diamond` has no attribute `{name}`")
