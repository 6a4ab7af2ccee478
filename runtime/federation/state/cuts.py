"""Reads from a checkpoint's metadata how a pipeline was partitioned over its sites.

The *cut* is here the number of blocks in each stage, with the number of replicas. Under
another cut, a site has no use for its checkpoints, and gets its new stage from the
coordinator's copy.
"""

from typing import NamedTuple

from diamond.runtime.base.storage.sites import BLOCKS_FIELD
from diamond.runtime.core.checkpoints.identity import Meta
from diamond.runtime.core.checkpoints.layout import MESH_FIELD, find_pipeline


class Cut(NamedTuple):
    """A cut as checkpoints store it, in texts such as "9, 7" and "2"."""

    blocks: str
    num_replicas: str


def find_blocks(meta: Meta) -> str | None:
    """Returns the blocks of the stages as a text, if the sites are stages."""
    return read_cut(meta).blocks or None


def read_cut(meta: Meta) -> Cut:
    """Returns the cut, which has no blocks unless the sites are stages."""
    fields = meta.get("fields", {})
    outermost, _, size = fields.get(MESH_FIELD, "").split(", ")[0].partition(" = ")
    pipeline = find_pipeline(fields)
    has_replicas = pipeline and pipeline[0] != outermost
    return Cut(fields.get(BLOCKS_FIELD, ""), size if has_replicas else "1")


def is_recut(saved: Meta, current: Meta) -> bool:
    """Returns whether both describe sites that are stages, but under different cuts."""
    are_stages = all(BLOCKS_FIELD in x.get("fields", ()) for x in (saved, current))
    return are_stages and read_cut(saved) != read_cut(current)


def recut_meta(saved: Meta, current: Meta) -> Meta:
    """Returns a checkpoint's metadata with the cut of `current`.

    A comparison of the two then accepts another cut, but notices all other changes.
    """
    if not is_recut(saved, current):
        return saved
    fields = {name: current["fields"][name] for name in (MESH_FIELD, BLOCKS_FIELD)}
    return saved | {"fields": saved["fields"] | fields, "mesh": current["mesh"]}
