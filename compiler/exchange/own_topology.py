"""Reads and checks the mixing matrix of a topology from `@diamond.topology`.

Row i of the matrix W has the weights with which replica i averages. `topologies.py`
turns it into permutations.
"""

import functools

import numpy as np

from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary.centralization import Centralization, Gossip
from diamond.dsl.vocabulary.plugins import PluginTopology

# Caches are keyed by these values and not by the term, whose function may read a global
# that a notebook changes.
Matrix = tuple[tuple[float, ...], ...]
# This admits weights that were computed in fp32.
_TOLERANCE = 1e-6


def read_matrix(term: PluginTopology, size: int) -> Matrix:
    """Calls a plugin, and raises ValueError unless it returns a matrix of this size."""
    try:
        result = term.make_matrix(size)
    except Exception as error:
        problem = f"fails for {size} replicas with {type(error).__name__}: {error}"
        raise _make_error(term, problem) from error
    try:
        matrix = np.asarray(result).astype(float, casting="same_kind")
    except TypeError, ValueError:
        raise _make_error(
            term,
            f"returns a `{type(result).__name__}` that is no matrix: return a NumPy "
            f"array, or {size} lists of {size} numbers",
        ) from None
    if matrix.shape != (size, size):
        raise _make_error(
            term,
            f"returns the shape {matrix.shape}, and not {(size, size)}: a parameter "
            "called `replicas` gets their number",
        )
    return tuple(map(tuple, matrix.tolist()))


def check_topology(config: Centralization, size: int) -> None:
    """Raises ValueError if gossip has a plugin's matrix that would miss the mean."""
    if size == 1 or not isinstance(config, Gossip) or isinstance(config.topology, str):
        return
    term = config.topology
    matrix = read_matrix(term, size)
    problem = _find_weight_problem(np.array(matrix), push_sum=config.push_sum)
    if not problem and read_matrix(term, size) != matrix:
        problem = "returns another matrix in each call: seed its random numbers"
    if problem := problem or _find_graph_problem(matrix):
        raise _make_error(term, problem)


@functools.lru_cache(maxsize=8)
def compute_second_modulus(matrix: Matrix) -> float:
    """Returns |lambda_2|, the share of the disagreement that a round leaves."""
    return float(np.sort(np.abs(np.linalg.eigvals(matrix)))[-2])


def _find_weight_problem(weights: np.ndarray, *, push_sum: bool) -> str | None:
    for row, column in np.argwhere(~np.isfinite(weights) | (weights < 0)):
        return (
            f"has {weights[row, column]:g} in row {row} and column {column}: a weight "
            "must be finite and at least 0"
        )
    columns, rows = weights.sum(axis=0), weights.sum(axis=1)
    for index in np.flatnonzero(abs(columns - 1) > _TOLERANCE):
        return (
            f"has the sum {columns[index]:.7g} in column {index}, which would shift "
            "the replicas' mean: each column must sum to 1, as with Metropolis weights"
        )
    for index in np.flatnonzero((abs(rows - 1) > _TOLERANCE) & (not push_sum)):
        return (
            f"has the sum {rows[index]:.7g} in row {index}, which would scale that "
            "replica's parameters: make each row sum to 1, or add `push_sum = true`"
        )
    return None


def _find_graph_problem(matrix: Matrix) -> str | None:
    from scipy.sparse.csgraph import connected_components  # It is slow to import.

    _, groups = connected_components(np.array(matrix) > 0, connection="strong")
    for other in np.flatnonzero(groups != groups[0]):
        return (
            f"does not connect replicas 0 and {other} in both directions, so they "
            "would never agree: add an edge"
        )
    # A connected graph can be periodic only if no replica keeps any of its own.
    if not np.trace(matrix) and compute_second_modulus(matrix) > 1 - _TOLERANCE:
        return (
            "only passes the parameters around, so the replicas would never agree: "
            "give them a weight for their own"
        )
    return None


def _make_error(term: PluginTopology, problem: str) -> ValueError:
    return ValueError(f"the topology `{format_term(term)}` {problem}")
