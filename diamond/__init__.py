"""A compiler for training schemes: declare how copies agree, axis by axis, and train.

`import diamond` is light: each name is imported when it is first asked for. The command
relies on it, whose first act must come before a Ctrl-C does.
"""

TYPE_CHECKING = False  # as `typing` has it, which takes longer to import than the rest
if TYPE_CHECKING:
    from typing import Any

    from diamond import exchange as exchange
    from diamond.api import compile as compile
    from diamond.api import load as load
    from diamond.api import open_data as open_data
    from diamond.api import restore as restore
    from diamond.api import run as run
    from diamond.compiler.program.certify import Certificate as Certificate
    from diamond.compiler.program.certify import CertificateError as CertificateError
    from diamond.compiler.program.program import Program as Program
    from diamond.compiler.step.state import State as State
    from diamond.compiler.step.task import Mean as Mean
    from diamond.compiler.step.task import gather_batch as gather_batch
    from diamond.dsl.check.include import preset as preset
    from diamond.dsl.diagnostics.diagnostic import Diagnostic as Diagnostic
    from diamond.dsl.diagnostics.diagnostic import SchemeError as SchemeError
    from diamond.dsl.plugins import data as data
    from diamond.dsl.plugins import loss as loss
    from diamond.dsl.plugins import model as model
    from diamond.dsl.vocabulary import AUTO as AUTO
    from diamond.dsl.vocabulary import Axis as Axis
    from diamond.dsl.vocabulary import Distill as Distill
    from diamond.dsl.vocabulary import Epochs as Epochs
    from diamond.dsl.vocabulary import Hosts as Hosts
    from diamond.dsl.vocabulary import Link as Link
    from diamond.dsl.vocabulary import Parallel as Parallel
    from diamond.dsl.vocabulary import Policy as Policy
    from diamond.dsl.vocabulary import Replicas as Replicas
    from diamond.dsl.vocabulary import Scheduled as Scheduled
    from diamond.dsl.vocabulary import Scheme as Scheme
    from diamond.dsl.vocabulary import Shard as Shard
    from diamond.dsl.vocabulary import Train as Train
    from diamond.dsl.vocabulary.centralization import *
    from diamond.dsl.vocabulary.compression import *
    from diamond.dsl.vocabulary.consistency import *
    from diamond.dsl.vocabulary.data import *
    from diamond.dsl.vocabulary.evaluation import *
    from diamond.dsl.vocabulary.hugging_face import read_transformer as read_transformer
    from diamond.dsl.vocabulary.losses import *
    from diamond.dsl.vocabulary.metrics import *
    from diamond.dsl.vocabulary.models import *
    from diamond.dsl.vocabulary.parallelism import *
    from diamond.dsl.vocabulary.partition import *
    from diamond.dsl.vocabulary.scheme import student_of as student_of
    from diamond.dsl.vocabulary.training import *
    from diamond.runtime.data.user_data import dataset as dataset
    from diamond.runtime.training.tensorboard import tensorboard as tensorboard
    from diamond.trained import export as export
    from diamond.trained import predict as predict
    from diamond.trained import sample as sample

_VOCABULARY = """
    AUTO Axis Call Distill Epochs Link Parallel Policy Replicas Scheduled Scheme Shard
    Train
"""
_HOMES = {
    **dict.fromkeys(_VOCABULARY.split(), "diamond.dsl.vocabulary"),
    "Diagnostic": "diamond.dsl.diagnostics.diagnostic",
    "SchemeError": "diamond.dsl.diagnostics.diagnostic",
    "compile": "diamond.api",
    "export": "diamond.trained",
    "load": "diamond.api",
    "open_data": "diamond.api",
    "predict": "diamond.trained",
    "restore": "diamond.api",
    "run": "diamond.api",
    "sample": "diamond.trained",
    "Certificate": "diamond.compiler.program.certify",
    "CertificateError": "diamond.compiler.program.certify",
    "Program": "diamond.compiler.program.program",
    "State": "diamond.compiler.step.state",
    "Mean": "diamond.compiler.step.task",
    "gather_batch": "diamond.compiler.step.task",
    "data": "diamond.dsl.plugins",
    "loss": "diamond.dsl.plugins",
    "model": "diamond.dsl.plugins",
    "dataset": "diamond.runtime.data.user_data",
    "read_transformer": "diamond.dsl.vocabulary.hugging_face",
    "preset": "diamond.dsl.check.include",
    "tensorboard": "diamond.runtime.training.tensorboard",
    "student_of": "diamond.dsl.vocabulary.scheme",
}


def _terms() -> "dict[str, type]":
    """Returns the terms of the language that are implemented, by their names."""
    from diamond.dsl.vocabulary.tables import FAMILIES

    rows = (row for family in FAMILIES.values() for row in family if row.is_implemented)
    return {row.term.__name__: row.term for row in rows}


def __dir__() -> list[str]:
    """Lists the public names."""
    return sorted({*_HOMES, *_terms(), "exchange"})


def __getattr__(name: str) -> "Any":
    """Imports a name when it is first asked for."""
    import importlib

    if name == "exchange":
        return importlib.import_module("diamond.exchange")
    if name in _HOMES:
        return getattr(importlib.import_module(_HOMES[name]), name)
    if name[:1].isupper() and (term := _terms().get(name)):
        return term
    raise AttributeError(f"module `diamond` has no attribute `{name}`")
