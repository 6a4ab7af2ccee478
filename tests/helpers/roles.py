"""Says in optax's terms which parameters Muon gets, and how it reads them."""

import jax
from optax.contrib import MuonDimensionNumbers

from diamond.compiler.plan.roles import format_path, list_dims, make_role_finder


def _to_numbers(role):
    is_hidden = role.kind == "matrix"
    return MuonDimensionNumbers(role.inputs, role.outputs) if is_hidden else None


def find_matrix(path, dims, rank):
    return _to_numbers(make_role_finder({}, {path: dims})(path, rank))


def make_matrix_finder(dims, roles=None):
    """Returns the `muon_weight_dimension_numbers` for a tree of dim names."""
    find_role = make_role_finder(roles or {}, list_dims(dims))

    def find(keys, leaf):
        return _to_numbers(find_role(format_path(keys), leaf.ndim))

    return lambda params: jax.tree.map_with_path(find, params)
