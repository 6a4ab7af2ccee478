"""Gives the arrays of a user's model the roles that they had up to format 7.

No trace was read then, so the names and the rank decided. They still give the same
roles, except that Muon knew fewer names of heads.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace

from diamond.compiler.plan.roles import Roles
from diamond.dsl.vocabulary.scheme import Scheme

Dims = Mapping[str, tuple[str, ...]]
_TORCH_HEADS = ("classifier/", "fc/", "lm_head/", "score/")


def choose_guess(scheme: Scheme) -> Callable[[Roles, Dims], Roles]:
    """Returns `KeptRoles.guess` for a run of the scheme."""
    train = scheme.train
    calls = train.optimizer, *(group.optimizer for group in train.groups)
    has_muon = any(call and call.name == "muon" for call in calls)
    return _keep_hidden if has_muon else _keep


def _keep(roles: Roles, dims: Dims) -> Roles:
    return roles


def _keep_hidden(roles: Roles, dims: Dims) -> Roles:
    """Leaves with Muon the heads whose momentum it has."""
    return {
        path: replace(role, kind="matrix")
        if role.kind == "head" and not _was_head(path, dims[path])
        else role
        for path, role in roles.items()
    }


def _was_head(path: str, dims: tuple[str, ...]) -> bool:
    if not dims:
        return False
    is_named = not {"head", "router"}.isdisjoint(path.split("/")[:-1])
    is_torch = dims[:2] == ("outputs", "inputs") and path.startswith(_TORCH_HEADS)
    return is_named or is_torch or not {"vocab", "context", "entries"}.isdisjoint(dims)
