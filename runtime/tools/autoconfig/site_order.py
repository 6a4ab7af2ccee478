"""Chooses which site of a pipeline takes which stage, from the rates of their links.

A stage in the middle sends and receives two messages for each microbatch, and the last
stage only one. So the slowest link belongs at the end. The first site keeps its place,
since it has the data.
"""

import itertools
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from diamond.dsl.vocabulary import Rotated, Scheme
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline
from diamond.dsl.vocabulary.queries.site_hardware import Rates, find_host_rates
from diamond.dsl.vocabulary.queries.stages import has_token_bits
from diamond.runtime.tools.autoconfig import pipelines

# Another order counts only if it needs less than this share of the time.
NOTABLE_SHARE = 0.95


def choose_order(machines: Sequence[Sequence[Rates]], codec: Rotated) -> list[int]:
    """Returns the indices of the machines in the order that relieves the busiest link.

    Args:
        machines: The links of each machine's sites, which stay next to each other.
        codec: Gives the relative sizes of the messages.

    Example:
        >>> choose_order([[Rates(20e6)], [Rates(10e6)], [Rates(40e6)]], Rotated())
        [0, 2, 1]
    """
    loads = pipelines.list_stage_bits(codec, num_stages=sum(map(len, machines)))

    def time_busiest_link(order: list[int]) -> float:
        links = (link for index in order for link in machines[index])
        return max(
            max(load.sent / link.up, load.received / link.down)
            for load, link in zip(loads, links, strict=True)
        )

    given = list(range(len(machines)))
    # All stages between the second and the last have the same load.
    orders = [
        [0, second, *(x for x in given[1:] if x not in (second, last)), last]
        for second, last in itertools.permutations(given[1:], 2)
    ]
    best = min(orders, key=time_busiest_link, default=given)
    gains = time_busiest_link(best) < NOTABLE_SHARE * time_busiest_link(given)
    return best if gains else given


def choose_site_order(hosted: HostedPipeline) -> list[int]:
    """Returns `choose_order` for the sites of a single pipeline."""
    sites = range(hosted.axis.size)
    links = [[find_host_rates(hosted, hosted.axis, site)] for site in sites]
    # The scheme's own bits may have been fitted to the order that is in question.
    by_token = has_token_bits(hosted.pipeline.compression)
    return choose_order(links, pipelines.make_leanest(len(sites), is_tuning=by_token))


def reorder_links(hosted: HostedPipeline, order: Sequence[int]) -> Scheme:
    """Returns the scheme in which each stage has the link of its site in `order`."""

    def reorder(figures: Any) -> Any:
        is_listed = isinstance(figures, tuple) and len(figures) == len(order)
        return tuple(figures[site] for site in order) if is_listed else figures

    links = (
        replace(
            link,
            bandwidth=reorder(link.bandwidth),
            latency=reorder(link.latency),
            down=reorder(link.down),
        )
        if link.axis == hosted.axis.name
        else link
        for link in hosted.scheme.hardware
    )
    return replace(hosted.scheme, hardware=tuple(links))
