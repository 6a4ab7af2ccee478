"""`none`: values are sent uncompressed, without state.

mean = sum_i v_i (1/N), each scaled before they are summed.
"""

from diamond.dsl.vocabulary import NoCompression
from diamond.runtime.reference.compression import uncompressed
from diamond.runtime.reference.vectors import ExchangeContext, Leaves


def init(_: NoCompression, __: Leaves, num: int, ___: ExchangeContext) -> list[None]:
    """Returns None for each member."""
    return [None] * num


def mean(
    _: NoCompression, values: list[Leaves], states: list[None], __: ExchangeContext
) -> tuple[Leaves, list[None]]:
    """Returns the mean of each leaf."""
    return uncompressed.mean_of_all(values), states
