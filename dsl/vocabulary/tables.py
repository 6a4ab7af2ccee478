"""The tables of the language: the terms of each family, and the blocks.

A term with `is_implemented=False` is part of the language, but reported as not
implemented by the compiler.
"""

from collections.abc import Iterable
from typing import Literal

from diamond.dsl.records import record
from diamond.dsl.vocabulary import (
    centralization,
    consistency,
    data,
    evaluation,
    losses,
    metrics,
    models,
    parallelism,
    partition,
)
from diamond.dsl.vocabulary import compression as codecs
from diamond.dsl.vocabulary.entries import CodecEntry, RuleEntry
from diamond.dsl.vocabulary.entries import TermEntry as TermEntry
from diamond.dsl.vocabulary.hardware import Hardware, Hosts
from diamond.dsl.vocabulary.policy import Policy
from diamond.dsl.vocabulary.scheme import Replicas
from diamond.dsl.vocabulary.training import Distill, Train

MODELS = (
    TermEntry("mlp", models.Mlp),
    TermEntry("convnet", models.ConvNet),
    TermEntry("resnet", models.ResNet),
    TermEntry("transformer", models.Transformer),
)
ADAPTERS = (TermEntry("lora", models.Lora, cites=("hu2021lora",)),)
ROPE_SCALING = (
    TermEntry("linear", models.LinearScaling, cites=("chen2023extending",)),
    TermEntry("llama3", models.Llama3Scaling),
)
DATA = (
    TermEntry("digits", data.Digits),
    TermEntry("text", data.Text),
    TermEntry("arrays", data.Arrays),
    TermEntry("table", data.Table),
    TermEntry("images", data.Images),
)
PARTITIONS = (
    TermEntry("even", partition.Even),
    TermEntry("files", partition.Files),
    TermEntry("column", partition.ByColumn),
    TermEntry("labels", partition.Labels),
    TermEntry("dirichlet", partition.Dirichlet),
)
AUGMENTATIONS = (TermEntry("flip", data.Flip), TermEntry("crop", data.Crop))
LOSSES = (
    TermEntry("cross_entropy", losses.CrossEntropy),
    TermEntry("binary_cross_entropy", losses.BinaryCrossEntropy),
    TermEntry("mean_squared_error", losses.MeanSquaredError),
    TermEntry("huber", losses.Huber),
)
METRICS = (
    TermEntry("accuracy", metrics.Accuracy),
    TermEntry("top_k_accuracy", metrics.TopKAccuracy),
    TermEntry("f1", metrics.F1),
    TermEntry("auroc", metrics.Auroc),
    TermEntry("perplexity", metrics.Perplexity),
    TermEntry("mean_absolute_error", metrics.MeanAbsoluteError),
    TermEntry("r2", metrics.R2),
)
CENTRALIZATION = (
    TermEntry("allreduce", centralization.AllReduce),
    TermEntry(
        "parameter_server", centralization.ParameterServer, cites=("li2014scaling",)
    ),
    TermEntry("gossip", centralization.Gossip, cites=("lian2017can",)),
)
CONSISTENCY = (
    RuleEntry("synchronous", consistency.Synchronous),
    RuleEntry("pipelined", consistency.Pipelined, cites=("li2018pipe",)),
    RuleEntry(
        "stale_synchronous",
        consistency.StaleSynchronous,
        cites=("ho2013more",),
        is_loose=True,
    ),
    RuleEntry(
        "asynchronous",
        consistency.Asynchronous,
        cites=("dean2012large",),
        has_versions=True,
    ),
    RuleEntry(
        "hogwild", consistency.Hogwild, cites=("niu2011hogwild",), has_versions=True
    ),
    RuleEntry(
        "local",
        consistency.Local,
        cites=("stich2018local",),
        exchanges="parameters",
        is_loose=True,
    ),
    RuleEntry(
        "elastic",
        consistency.Elastic,
        cites=("zhang2015deep",),
        exchanges="parameters",
        is_loose=True,
    ),
)
OUTER = (
    TermEntry("average", consistency.Average),
    TermEntry("nesterov", consistency.Nesterov, cites=("douillard2023diloco",)),
    TermEntry("slowmo", consistency.SlowMo, cites=("wang2020slowmo",)),
    TermEntry("bmuf", consistency.Bmuf, cites=("chen2016scalable",)),
)
CORRECTIONS = (
    TermEntry("scaffold", consistency.Scaffold, cites=("karimireddy2020scaffold",)),
    TermEntry("proximal", consistency.Proximal, cites=("li2020federated",)),
)
DELAYS = (TermEntry("delays", consistency.Delays),)
COMPRESSION = (
    CodecEntry("none", codecs.NoCompression, encodes_vectors=True, is_additive=True),
    CodecEntry("cast", codecs.Cast, is_blockwise=True, encodes_vectors=True),
    CodecEntry(
        "int8",
        codecs.Int8,
        cites=("dettmers2016bit",),
        is_blockwise=True,
        encodes_vectors=True,
    ),
    CodecEntry(
        "int4",
        codecs.Int4,
        cites=("dettmers2016bit", "dettmers2022bit"),
        is_blockwise=True,
        encodes_vectors=True,
    ),
    CodecEntry(
        "qsgd",
        codecs.Qsgd,
        cites=("alistarh2017qsgd",),
        is_blockwise=True,
        encodes_vectors=True,
    ),
    CodecEntry("ternary", codecs.Ternary, cites=("wen2017terngrad",)),
    CodecEntry(
        "sign",
        codecs.Sign,
        cites=("bernstein2018signsgd",),
        is_blockwise=True,
        needs_feedback=True,
    ),
    CodecEntry(
        "onebit",
        codecs.OneBit,
        cites=("tang2021bit",),
        shares_state=True,
        gradients_only=True,
    ),
    CodecEntry(
        "topk",
        codecs.TopK,
        cites=("stich2018sparsified", "alistarh2018convergence"),
        defers_gradients=True,
    ),
    CodecEntry(
        "randomk",
        codecs.RandomK,
        cites=("stich2018sparsified",),
        is_additive=True,
        defers_gradients=True,
    ),
    CodecEntry(
        "dgc",
        codecs.Dgc,
        cites=("lin2018deep",),
        shares_state=True,
        gradients_only=True,
        defers_gradients=True,
    ),
    CodecEntry(
        "powersgd",
        codecs.PowerSgd,
        cites=("vogels2019powersgd",),
        shares_state=True,
        is_additive=True,
    ),
    CodecEntry(
        "gradiveq",
        codecs.Gradiveq,
        cites=("yu2018gradiveq",),
        shares_state=True,
        is_additive=True,
    ),
)
STRATEGIES = (
    TermEntry("zero", parallelism.Zero, cites=("rajbhandari2020zero",)),
    TermEntry("tensor", parallelism.Tensor, cites=("shoeybi2019megatron",)),
    TermEntry("sequence", parallelism.Sequence),
    TermEntry("pipeline", parallelism.Pipeline),
    TermEntry(
        "expert",
        parallelism.Expert,
        cites=("shazeer2017outrageously", "lepikhin2021gshard", "fedus2022switch"),
    ),
    TermEntry("features", parallelism.Features, cites=("yang2019federated",)),
    TermEntry("ensemble", parallelism.Ensemble, cites=("lakshminarayanan2017simple",)),
)
KEEP = (TermEntry("best", evaluation.Best),)
AVERAGE = (TermEntry("ema", evaluation.Ema, cites=("polyak1992acceleration",)),)
STOP = (TermEntry("patience", evaluation.Patience),)
CODED = TermEntry("coded", parallelism.Coded, cites=("tandon2017gradient",))
REDUNDANCY = (TermEntry("quorum", parallelism.Quorum), CODED)

FAMILIES: dict[str, tuple[TermEntry, ...]] = {
    "model": MODELS,
    "rope_scaling": ROPE_SCALING,
    "adapter": ADAPTERS,
    "data": DATA,
    "partition": PARTITIONS,
    "augmentation": AUGMENTATIONS,
    "loss": LOSSES,
    "metric": METRICS,
    "keep": KEEP,
    "stop": STOP,
    "average": AVERAGE,
    "centralization": CENTRALIZATION,
    "consistency": CONSISTENCY,
    "outer": OUTER,
    "correction": CORRECTIONS,
    "delays": DELAYS,
    "compression": COMPRESSION,
    "strategy": STRATEGIES,
    "redundancy": REDUNDANCY,
    "interruptions": (TermEntry("hosts", Hosts),),
}


def find_term(word: str, family: str) -> TermEntry | None:
    """Returns the term of a family with a given name, if there is one.

    Example:
        >>> find_term("local", "consistency").term.__name__
        'Local'
    """
    return next((row for row in FAMILIES.get(family, ()) if row.name == word), None)


def check_implementations(family: str, terms: Iterable[type], where: str) -> None:
    """Asserts that every term with `is_implemented` has an implementation.

    Args:
        family: The family.
        terms: The terms with an implementation.
        where: The table of the implementations, for the message.

    Example:
        >>> check_implementations("delays", [], "DELAYS of delays.py")
        Traceback (most recent call last):
        AssertionError: `Delays` has no row in DELAYS of delays.py
    """
    missing = {row.term for row in FAMILIES[family] if row.is_implemented} - set(terms)
    names = " and ".join(sorted(f"`{term.__name__}`" for term in missing))
    assert not missing, f"{names} has no row in {where}"


def term_name(term: object) -> str:
    """Returns the word in the language for a term.

    Example:
        >>> term_name(consistency.Synchronous())
        'synchronous'
    """
    for entries in FAMILIES.values():
        for entry in entries:
            if entry.term is type(term):
                return entry.name
    raise ValueError(f"{type(term).__name__} is not a term of the language")


@record
class BlockForm:
    """The syntax of a block: its head, and the statements in its braces.

    Attributes:
        word: The word that opens it.
        head: What follows the word: a term of the family with the block's name, `over`
            and an axis, or nothing.
        body: The kind of its statements: settings of a term, axes with their sizes,
            links of axes, or strategies over axes.
        doc: One line for the reference page.
        example: A whole block, for help lines and the reference page.
        term: The term whose arguments the settings are, unless the head names it.
    """

    word: str
    head: Literal["term", "axis", "nothing"]
    body: Literal["settings", "axes", "links", "strategies"]
    doc: str
    example: str
    term: type | None = None


BLOCKS = (
    BlockForm("model", "term", "settings", "the model", "model mlp { width = 256 }"),
    BlockForm(
        "data", "term", "settings", "the training data", "data digits { batch = 256 }"
    ),
    BlockForm(
        "train",
        "nothing",
        "settings",
        "training settings, such as the optimizer",
        "train { optimizer = adamw(lr = 1e-3); steps = 1000 }",
        Train,
    ),
    BlockForm(
        "hardware",
        "nothing",
        "links",
        "the network links of the axes, and how often hosts are lost",
        "hardware { link site = 1 Gbit/s, 30 ms }",
        Hardware,
    ),
    BlockForm(
        "mesh",
        "nothing",
        "axes",
        "the axes of the device mesh, from the slowest links to the fastest",
        "mesh { site = 2; host = 4 }",
    ),
    BlockForm(
        "parallelism",
        "nothing",
        "strategies",
        "how one model is sharded over axes",
        "parallelism { zero(stage = 3) over host }",
    ),
    BlockForm(
        "replicas",
        "axis",
        "settings",
        "copies of the model over an axis, and how they are synchronized",
        "replicas over site { consistency = local(every = 50) }",
        Replicas,
    ),
    BlockForm(
        "distill",
        "nothing",
        "settings",
        "one model that is trained on the predictions of an ensemble",
        "distill { model = mlp(width = 32); steps = 500 }",
        Distill,
    ),
    BlockForm(
        "policy",
        "nothing",
        "settings",
        "what may leave a site; mostly in a file of the site's own, for `--policy`",
        "policy { every = 50; compression = [int8, int4]; bytes = 1 GB }",
        Policy,
    ),
)


def find_block_form(word: str) -> BlockForm | None:
    """Returns the form of the block with a given name.

    Example:
        >>> find_block_form("mesh").body
        'axes'
    """
    return next((form for form in BLOCKS if form.word == word), None)
