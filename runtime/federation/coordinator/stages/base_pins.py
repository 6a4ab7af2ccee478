"""Learns the digests of the pretrained weights from the stages that read them.

The coordinator of a pipeline may lack those weights. Each site therefore reports the
digests of its stage when it is ready. They have to equal those of all other holders of
a parameter, and are added to the run's pin (`external_models/pretrained/pins.py`).

Most parameters have only one holder. So until the first checkpoint, a site also reports
its *spare* weights, those of other stages that its files happen to have.
"""

from collections.abc import Iterable, Mapping

from diamond.runtime.extensions.external_models.pretrained.pins import (
    read_pin,
    write_pin,
)
from diamond.runtime.federation.messages.site_connection import SiteConnection
from diamond.runtime.federation.stages.spec import PipelineSpec


def pin_stage(
    spec: PipelineSpec,
    connection: SiteConnection,
    others: Iterable[SiteConnection],
    own: Mapping[str, str],
    has_saved: bool,
) -> str | None:
    """Pins the digests that a site has reported, or returns why it must be dropped.

    Args:
        spec: The planned run.
        connection: The site's connection.
        others: The connections that are ready.
        own: The digests of those weights that the coordinator has.
        has_saved: Whether the run has a checkpoint. Until then, only present sites
            count, so that a damaged copy can be replaced even if it came first.
    """
    if not (names := spec.shards.by_parameter.keys()):
        return None
    held = _select_held(spec, connection)
    if held.keys() != names - spec.list_unread(connection.site):
        return "has not reported the digests of its stage's pretrained weights"
    run_dir = spec.job.store.run.path
    pin = read_pin(run_dir)
    sources = {
        "the coordinator has": own,
        "the run began with": pin if has_saved else {},
    }
    sources |= {
        f"site {x.site} has": _select_held(spec, x)
        for x in others
        if x.site != connection.site
    }
    for source, known in sources.items():
        if unequal := {name for name, x in held.items() if known.get(name, x) != x}:
            return _describe_difference(spec, source, unequal)
    if not held.items() <= pin.items():
        write_pin(run_dir, pin | held)
    return None


def compare_spare_weights(
    spec: PipelineSpec, trusted: SiteConnection, other: SiteConnection
) -> str | None:
    """Returns why to drop `other`, if the spares of either contradict a stage."""
    names = _select_held(spec, trusted).keys() ^ _select_held(spec, other).keys()
    shared = names & trusted.base.keys() & other.base.keys()
    if unequal := {name for name in shared if trusted.base[name] != other.base[name]}:
        return _describe_difference(spec, f"site {trusted.site} has", unequal)
    return None


def _select_held(spec: PipelineSpec, connection: SiteConnection) -> dict[str, str]:
    """Returns those of a site's digests that are of its own stage."""
    names = spec.shards.by_parameter.keys() - spec.list_unread(connection.site)
    return {name: x for name, x in connection.base.items() if name in names}


def _describe_difference(spec: PipelineSpec, source: str, unequal: set[str]) -> str:
    files = spec.shards.name_files(spec.shards.by_parameter.keys() - unequal)
    return (
        f"has other pretrained weights than {source}, such as `{min(unequal)}`, and "
        f"may have downloaded another model: give all machines the same {files}"
    )
