"""Semantic checks on a scheme, whether parsed from text or built in Python."""

from diamond.dsl.legality.finding import Finding as Finding
from diamond.dsl.legality.finding import LegalityError as LegalityError
from diamond.dsl.legality.finding import raise_errors as raise_errors
from diamond.dsl.legality.layers import check_tensors as check_tensors
from diamond.dsl.legality.rules import check_legality as check_legality
from diamond.dsl.legality.rules import iter_findings as iter_findings
