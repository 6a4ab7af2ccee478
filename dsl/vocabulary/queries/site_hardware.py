"""Tells which device and which link each site has.

In `hardware`, a list has a value for each member of an axis: of its own axis for a
link, and of the outermost axis for `device`. If replicas of a pipeline have a host for
each stage, a list may instead have a value for each host, in the order of the sites.
"""

import math
from typing import NamedTuple

from diamond.dsl.vocabulary.hardware import Device, as_tuple, find_accelerator
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline, find_hosted_pipeline
from diamond.dsl.vocabulary.scheme import Axis, Link, Scheme

# The link of this name is the coordinator's own, unless the mesh has such an axis.
COORDINATOR = "coordinator"


class Rates(NamedTuple):
    """A link's bits a second in each direction, and the seconds of one way.

    The defaults are those of a link that is not declared, and so costs nothing.
    """

    up: float = math.inf
    down: float = math.inf
    latency: float = 0.0

    @property
    def bandwidth(self) -> float:
        """The rate of a collective, in which a member receives as much as it sends."""
        return min(self.up, self.down)


def find_link(scheme: Scheme, name: str) -> Link | None:
    """Returns the link of this name, if any, with the rates of a single device."""
    link = next((link for link in scheme.hardware if link.axis == name), None)
    names = [axis.name for axis in scheme.mesh]
    if link is None or not link.shared or name not in names:
        return link
    count = math.prod(axis.size for axis in scheme.mesh[names.index(name) + 1 :])
    # A link must carry at least one bit a second.
    return scale_link(link, max(find_slowest_rates(link).bandwidth / count, 1.0))


def find_slowest_rates(link: Link | None) -> Rates:
    """Returns the worst figures of any member, for which all others have to wait.

    Example:
        >>> find_slowest_rates(Link("site", (110e6, 40e6), 0.03, down=500e6))
        Rates(up=40000000.0, down=500000000.0, latency=0.03)
    """
    if link is None:
        return Rates()
    up, down = as_tuple(link.bandwidth), as_tuple(link.down or link.bandwidth)
    return Rates(min(up), min(down), max(as_tuple(link.latency)))


def scale_link(link: Link, bandwidth: float) -> Link:
    """Returns a device's link, with rates scaled so that the least is `bandwidth`."""
    slowest = find_slowest_rates(link).bandwidth
    rates = as_tuple(link.bandwidth), as_tuple(link.down or link.bandwidth)
    up, down = (tuple(x / slowest * bandwidth for x in each) for each in rates)
    return Link(link.axis, up, link.latency, down)


def find_coordinator_link(scheme: Scheme) -> Link | None:
    """Returns the coordinator's own link, which counts only beside the sites' links."""
    hosted = find_hosted_pipeline(scheme)
    axes = hosted.axes if hosted else scheme.mesh[:1]
    is_linked = any(find_link(scheme, axis.name) for axis in axes)
    is_axis = any(axis.name == COORDINATOR for axis in scheme.mesh)
    return find_link(scheme, COORDINATOR) if is_linked and not is_axis else None


def find_host_rates(hosted: HostedPipeline, axis: Axis, host: int) -> Rates:
    """Returns the link of a host along an axis, for all of its devices together."""
    if (link := find_link(hosted.scheme, axis.name)) is None:
        return Rates()
    values = link.bandwidth, link.down or link.bandwidth, link.latency
    up, down, latency = (_select(as_tuple(x), hosted, axis, host) for x in values)
    return Rates(up * hosted.num_host_devices, down * hosted.num_host_devices, latency)


def list_stage_devices(hosted: HostedPipeline, stage: int) -> list[Device]:
    """Returns a stage's accelerator in each replica, or nothing if none is named."""
    devices = list_devices(hosted.scheme)
    hosts = range(stage, hosted.num_hosts, hosted.axis.size) if devices else ()
    return [_select(devices, hosted, hosted.axes[0], host) for host in hosts]


def list_devices(scheme: Scheme) -> tuple[Device, ...]:
    """Returns the accelerators that `device` names: none, one, or one for each site."""
    return as_tuple(scheme.device) if scheme.device and scheme.accelerator else ()


def group_by_peak_factor(scheme: Scheme) -> dict[int, list[str]]:
    """Returns the devices' names by their `find_peak_factor` for `train.products`.

    The result is empty for a scheme without products in eight bits.
    """
    products, names = scheme.train.products, dict[int, list[str]]()
    for device in dict.fromkeys(list_devices(scheme)) if products != "none" else ():
        factor = find_accelerator(device).find_peak_factor(products)
        names.setdefault(factor, []).append(str(device))
    return names


def _select[T](
    values: tuple[T, ...], hosted: HostedPipeline, axis: Axis, host: int
) -> T:
    """Returns a host's value, from one for all, for each member, or for each host."""
    is_by_replica = axis != hosted.axis and len(values) == axis.size
    return values[host // hosted.axis.size if is_by_replica else host % len(values)]
