"""Finds settings that are each valid but conflict, before anything is compiled.

The checks apply to a *scheme*, the user's declaration of a run, whether it was parsed
from text or built in Python. A *rule* is a function that yields a `Finding` for each
violation (`finding.py`). Start with `rules.py`, which lists the rules and runs them in
order. Each other module has the rules of one topic. Those on how replicas communicate
are in `exchanges/`, and those on sharding a model are in `parallelism/`.
"""

from diamond.dsl.legality.finding import Finding as Finding
from diamond.dsl.legality.finding import LegalityError as LegalityError
from diamond.dsl.legality.finding import raise_errors as raise_errors
from diamond.dsl.legality.layers import check_tensors as check_tensors
from diamond.dsl.legality.rules import check_legality as check_legality
from diamond.dsl.legality.rules import iter_findings as iter_findings
