"""The papers to cite for a scheme: those of the algorithms that it uses."""

import re
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

from diamond.dsl.legality.finding import CLAUSES
from diamond.dsl.legality.timeline import (
    clause_phases,
    replicas_outermost_first,
    segments,
)
from diamond.dsl.vocabulary.arguments import fields_of
from diamond.dsl.vocabulary.centralization import AllReduce, Gossip
from diamond.dsl.vocabulary.compression import NoCompression
from diamond.dsl.vocabulary.consistency import Average, Local, Synchronous
from diamond.dsl.vocabulary.scheme import Replicas, Scheme
from diamond.dsl.vocabulary.tables import FAMILIES

DATA_PARALLEL = "li2020pytorch"
FEDERATED = "mcmahan2017communication"
DISTILLED = "hinton2015distilling"
COMPRESSED_GOSSIP = "koloskova2019decentralized"
POST_LOCAL = "lin2020dont"


def read_references() -> dict[str, str]:
    """Returns the entries of `references.bib` by their keys, unchanged.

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
    return {re.split("[{,]", entry, maxsplit=2)[1]: entry for entry in entries}


def citations(scheme: Scheme) -> dict[str, str]:
    """Returns the papers of the algorithms over the axes of a scheme, replicas first.

    Papers on the model, the data and the optimizer are not included.

    Returns:
        Entries of `references.bib` by their keys.

    Example:
        >>> from diamond.dsl.check.include import preset
        >>> from diamond.dsl.vocabulary import Axis
        >>> site = Axis("site", 2)
        >>> scheme = Scheme("a", mesh=(site,), replicas=(preset("easgd", "site"),))
        >>> list(citations(scheme))
        ['zhang2015deep']
    """
    keys = [k for r in replicas_outermost_first(scheme) for k in _iter_keys(r)]
    for parallel in scheme.parallelism:
        keys += _cite_term(parallel.strategy, "strategy")
    keys += [DISTILLED] if scheme.distill else []
    references = read_references()
    return {key: references[key] for key in keys}


def _iter_keys(replicas: Replicas) -> Iterator[str]:
    for clause in CLAUSES:
        for phase in clause_phases(replicas, clause):
            yield from _cite_term(phase.term, clause)
    yield from _cite_term(replicas.redundancy, "redundancy")
    yield from _cite_combinations(replicas)


def _cite_term(term: object, family: str) -> Iterator[str]:
    for row in FAMILIES[family]:
        if row.term is type(term):
            yield from row.cites
            for field in fields_of(row.term):
                value = getattr(term, field.name)
                for cited, key in field.spec.cites:
                    # `...` stands for any value but the default.
                    if value != field.default if cited is ... else value == cited:
                        yield key
                if field.spec.family:
                    yield from _cite_term(value, field.spec.family)


def _cite_combinations(replicas: Replicas) -> Iterator[str]:
    """Yields the papers of algorithms that are a combination of terms."""
    for segment in segments(replicas, *CLAUSES):
        center, rule, codec = (phase.term for phase in segment.phases)
        if isinstance(center, AllReduce) and isinstance(rule, Synchronous):
            yield DATA_PARALLEL
        is_averaged = isinstance(rule, Local) and isinstance(rule.outer, Average)
        if isinstance(center, AllReduce) and is_averaged:
            yield FEDERATED
        if isinstance(center, Gossip) and not isinstance(codec, NoCompression):
            yield COMPRESSED_GOSSIP
    for before, after in pairwise(clause_phases(replicas, "consistency")):
        if isinstance(before.term, Synchronous) and isinstance(after.term, Local):
            yield POST_LOCAL
