"""The registry of presets, such as `diloco` and `powersgd`.

A preset is a published algorithm stored in `dsl/presets/` as a `replicas` block, which
a file pulls in with `include NAME`. The `include` module applies it.
"""

from functools import cache
from pathlib import Path

from diamond.dsl.diagnostics.source import Source
from diamond.dsl.records import record
from diamond.dsl.syntax import tree
from diamond.dsl.syntax.parser import parse


@record
class Preset:
    """A preset's file name (without extension) and its summary for the docs."""

    name: str
    doc: str


PRESETS = (
    Preset("ddp", "gradients are averaged at every step"),
    Preset("fedavg", "replicas train separately and are averaged periodically"),
    Preset("post_local_sgd", "averaged gradients first, then local SGD"),
    Preset("diloco", "infrequent exchanges with an outer Nesterov optimizer"),
    Preset("streaming_diloco", "DiLoCo in fragments, delayed, in 4 bits"),
    Preset("easgd", "replicas and a centre are pulled towards each other"),
    Preset("sgp", "gossip of parameters with push-sum weights"),
    Preset("pipe_sgd", "averaged gradients, applied one step later"),
    Preset("async_ps", "stale gradients at a sharded parameter server"),
    Preset("powersgd", "gradients as low-rank factors"),
    Preset("deep_gradient_compression", "sends one gradient value in a thousand"),
    Preset("onebit_adam", "Adam whose momentum is sent as signs"),
)
PRESET_NAMES = [preset.name for preset in PRESETS]


@cache
def load_preset(name: str) -> tree.Block | None:
    """Returns the parsed `replicas` block of a preset, or None if it is unknown.

    Example:
        >>> load_preset("diloco").statements[0].name.text
        'consistency'
    """
    if name not in PRESET_NAMES:
        return None
    path = Path(__file__).parent.with_name("presets") / f"{name}.diamond"
    file, errors = parse(Source(f"{name}.diamond", path.read_text(encoding="utf-8")))
    assert file is not None and not errors, errors
    [block] = file.blocks
    return block
