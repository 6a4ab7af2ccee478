"""Collects BibTeX entries for the algorithms that a scheme uses (`diamondc cite`).

Each algorithm, such as `gossip` or `int8`, is a term of the language, and declares
citation keys on its table entry or on its arguments. This module gathers those keys,
adds the papers that describe a combination of terms, and looks all of them up in
`vocabulary/references.bib`.
"""

import re
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

from diamond.dsl.legality.finding import CLAUSES
from diamond.dsl.legality.timeline import (
    list_clause_phases,
    list_stretches,
    sort_replicas,
)
from diamond.dsl.vocabulary.base.arguments import list_fields
from diamond.dsl.vocabulary.centralization import AllReduce, Gossip, ParameterServer
from diamond.dsl.vocabulary.compression import NoCompression, RandomK, TileTopK
from diamond.dsl.vocabulary.consistency import (
    Asynchronous,
    Average,
    Elastic,
    Local,
    Nesterov,
    Pipelined,
    StaleSynchronous,
    Synchronous,
)
from diamond.dsl.vocabulary.queries.stages import get_bottleneck
from diamond.dsl.vocabulary.registry import FAMILIES
from diamond.dsl.vocabulary.scheme import Replicas, Scheme
from diamond.dsl.vocabulary.training import Call

DATA_PARALLEL_PAPER = "li2020pytorch"
FEDAVG_PAPER = "mcmahan2017communication"
FEDOPT_PAPER = "reddi2021adaptive"
DISTILLATION_PAPER = "hinton2015distilling"
COMPRESSED_GOSSIP_PAPER = "koloskova2019decentralized"
GOSSIP_PAPERS: dict[type, str] = {
    Asynchronous: "lian2018asynchronous",
    StaleSynchronous: "luo2019hop",
    Elastic: "pramod2018elastic",
}
POST_LOCAL_SGD_PAPER = "lin2020dont"
MULOCO_PAPER = "therien2025muloco"
NOLOCO_PAPER = "kolehmainen2025noloco"
SPARTA_PAPER = "beton2025improving"


def read_references() -> dict[str, str]:
    """Returns the entries of `vocabulary/references.bib`, verbatim, by citation key.

    Example:
        >>> print(read_references()["patarasuk2009bandwidth"])
        @article{patarasuk2009bandwidth,
          title         = {{Bandwidth Optimal All-reduce Algorithms for ...}},
          author        = {Pitch Patarasuk and Xin Yuan},
          journal       = {Journal of Parallel and Distributed Computing},
          year          = {2009},
        }
    """
    file = Path(__file__).parent / "vocabulary" / "references.bib"
    entries = file.read_text("utf-8").strip().split("\n\n")
    # An entry starts with `@type{key,`.
    return {re.split("[{,]", entry, maxsplit=2)[1]: entry for entry in entries}


def collect_citations(scheme: Scheme) -> dict[str, str]:
    """Returns the papers behind a scheme's distributed training algorithms.

    Papers on the data, the optimizer and the model are not included, except for those
    on a model's bottlenecks, which serve its distribution.

    Returns:
        BibTeX entries by citation key, without duplicates. Replica axes come first,
        from the outermost inwards, then parallelism strategies, bottlenecks and
        distillation.

    Example:
        >>> from diamond.dsl.check.include import preset
        >>> from diamond.dsl.vocabulary import Axis
        >>> site = Axis("site", 2)
        >>> scheme = Scheme("a", mesh=(site,), replicas=(preset("easgd", "site"),))
        >>> list(collect_citations(scheme))
        ['zhang2015deep']
    """
    keys: list[str] = []
    for replicas in sort_replicas(scheme):
        keys += _cite_replicas(replicas, scheme.train.optimizer.name)
    for parallel in scheme.parallelism:
        keys += _cite_term(parallel.strategy, "strategy")
    keys += _cite_term(get_bottleneck(scheme), "boundary")
    if scheme.distill is not None:
        keys.append(DISTILLATION_PAPER)
    references = read_references()
    return {key: references[key] for key in keys}


def _cite_replicas(replicas: Replicas, optimizer: str) -> Iterator[str]:
    """Yields the citation keys for one `replicas` block, over all scheduled phases."""
    # Under gossip, `pipelined` is the D-PSGD that gossip cites, and not Pipe-SGD.
    only_gossips = isinstance(replicas.centralization, Gossip)
    for clause in CLAUSES:
        for phase in list_clause_phases(replicas, clause):
            if not (only_gossips and isinstance(phase.term, Pipelined)):
                yield from _cite_term(phase.term, clause)
    yield from _cite_term(replicas.redundancy, "redundancy")
    # Some published algorithms are a combination of terms rather than a single term.
    for stretch in list_stretches(replicas, *CLAUSES):
        terms = [phase.term for phase in stretch.phases.values()]
        match terms:
            case [AllReduce(), Synchronous(), _]:
                yield DATA_PARALLEL_PAPER
            case [AllReduce() | ParameterServer(), Local(outer=Average()), _]:
                yield FEDAVG_PAPER
            case [AllReduce() | ParameterServer(), Local(outer=Call()), _]:
                yield FEDOPT_PAPER
            case [Gossip(), _, compression] if compression != NoCompression():
                yield COMPRESSED_GOSSIP_PAPER
        # These variants of a rule are cited in addition.
        match terms:
            case [Gossip(), rule, _] if type(rule) in GOSSIP_PAPERS:
                yield GOSSIP_PAPERS[type(rule)]
            case [Gossip(), Local(outer=outer), _] if outer != Average():
                yield NOLOCO_PAPER
            case [_, Local(unsent="keep"), RandomK()]:
                yield SPARTA_PAPER
            case [_, Local(outer=Nesterov()), TileTopK(density=1)]:
                yield MULOCO_PAPER
            case [_, Local(outer=Nesterov()), _] if optimizer == "muon":
                yield MULOCO_PAPER
    for before, after in pairwise(list_clause_phases(replicas, "consistency")):
        if isinstance(before.term, Synchronous) and isinstance(after.term, Local):
            yield POST_LOCAL_SGD_PAPER


def _cite_term(term: object, family: str) -> Iterator[str]:
    """Yields the citation keys of a term, its argument values and nested terms."""
    entry = next((e for e in FAMILIES[family] if e.term is type(term)), None)
    if entry is None:  # E.g. an optional term that is unset.
        return
    yield from entry.cites
    for field in list_fields(entry.term):
        if (family, field.name) == ("pipeline_compression", "feedback"):
            continue  # The stages of a pipeline keep no errors to feed back.
        value = getattr(term, field.name)
        for cited_value, key in field.spec.cites:
            # `...` matches every non-default value.
            if value == cited_value or (cited_value is ... and value != field.default):
                yield key
        if field.spec.family:
            yield from _cite_term(value, field.spec.family)
