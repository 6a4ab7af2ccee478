"""The registry of presets, such as `diloco` and `powersgd`.

A preset is a published algorithm stored in `dsl/presets/` as a `replicas` block, which
a file pulls in with `include NAME`. The `include` module applies it.
"""

from functools import cache
from pathlib import Path

from diamond.dsl.diagnostics.source import Source
from diamond.dsl.syntax import tree
from diamond.dsl.syntax.parser import parse

# Each preset's file name (without extension) and its summary for the docs.
PRESETS = {
    "ddp": "gradients are averaged at every step",
    "fedavg": "replicas train separately and are averaged periodically",
    "post_local_sgd": "averaged gradients first, then local SGD",
    "diloco": "infrequent exchanges with an outer Nesterov optimizer",
    "streaming_diloco": "DiLoCo in fragments, delayed, in 4 bits",
    "easgd": "replicas and a centre are pulled towards each other",
    "sgp": "gossip of parameters with push-sum weights",
    "pipe_sgd": "averaged gradients, applied one step later",
    "async_ps": "stale gradients at a sharded parameter server",
    "powersgd": "gradients as low-rank factors",
    "deep_gradient_compression": "sends one gradient value in a thousand",
    "onebit_adam": "Adam whose momentum is sent as signs",
    "sparseloco": "infrequent exchanges of each tile's largest values, in 2 bits",
    "demo": "the largest frequencies of the momentum, at every step",
    "muloco": "DiLoCo for Muon, in 2 bits",
    "sparse_overlap": "for thin links: the largest changes, always on their way",
    "full_link": "for thin links: short rounds of the largest changes, without a pause",
}


@cache
def load_preset(name: str) -> tree.Block | None:
    """Returns the parsed `replicas` block of a preset, or None if it is unknown.

    Example:
        >>> load_preset("diloco").statements[0].name.text
        'consistency'
    """
    if name not in PRESETS:
        return None
    path = Path(__file__).parent.with_name("presets") / f"{name}.diamond"
    file, errors = parse(Source(f"{name}.diamond", path.read_text(encoding="utf-8")))
    assert file is not None and not errors, errors
    [block] = file.blocks
    return block
