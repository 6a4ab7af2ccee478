"""Warns both ends of a run if a site lacks the accelerator that the scheme names.

JAX falls back on the CPU if it finds no card, and all sites would then train at that
pace. It is no error, since a scheme for cards may be tried on other machines.
"""

import jax

from diamond.dsl.vocabulary.hardware import Device
from diamond.dsl.vocabulary.queries.site_hardware import list_devices
from diamond.runtime.base.system.libraries import describe_cuda_conflict
from diamond.runtime.base.system.notes import NoteFn, as_warning
from diamond.runtime.base.targets import describe_mismatch
from diamond.runtime.federation.spec.run_spec import RunSpec


def _find_named_device(spec: RunSpec, site: int) -> Device | None:
    devices = list_devices(spec.session.scheme)
    # There is one for all sites, one for each, or one for each replica of a pipeline.
    return devices[site * len(devices) // spec.num_sites] if devices else None


def lacks_named_device(spec: RunSpec, site: int) -> bool:
    """Returns whether this machine has another device than is named for its site."""
    named = _find_named_device(spec, site)
    return bool(named and describe_mismatch(named, jax.local_devices()[:1]))


def warn_at_site(spec: RunSpec, site: int, note: NoteFn) -> None:
    """Tells a site's user of a missing card, or of libraries that will not run it."""
    device = jax.local_devices()[0]
    named = _find_named_device(spec, site)
    if (named or device.platform == "gpu") and (conflict := describe_cuda_conflict()):
        note(as_warning(conflict))
    if not lacks_named_device(spec, site):
        return
    finding = (
        f"it has {device.device_kind}, for which the memory and the time were not "
        "planned: if it has several cards, choose one with CUDA_VISIBLE_DEVICES"
    )
    if device.platform == "cpu":
        finding = (
            "JAX uses only the CPU, which can slow all sites many times over: unless "
            "that is intended, stop and run `diamondc doctor`"
        )
    note(as_warning(f"the scheme names `{named}` for this site, but {finding}"))


def warn_at_coordinator(spec: RunSpec, site: int, note: NoteFn) -> None:
    """Tells the coordinator's user that a site has reported a missing card."""
    if named := _find_named_device(spec, site):
        warning = as_warning(
            f"site {site} lacks the `{named}` that the scheme names for it, and may "
            "slow all sites: see its output, or correct `device`"
        )
        note(warning)
