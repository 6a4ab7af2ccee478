"""Parses each participant's GPUs and bandwidth, and writes the `hardware` block.

A machine has one connection. Each of its cards (GPUs) is a site of the run.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Rotated
from diamond.dsl.vocabulary.hardware import ACCELERATORS, MEASURED
from diamond.dsl.vocabulary.queries.site_hardware import Rates, find_slowest_rates
from diamond.runtime.failures import SetupError
from diamond.runtime.tools.autoconfig.pipelines import list_stage_bits
from diamond.runtime.tools.autoconfig.site_order import choose_order

CPU = "cpu"
# A batch with this many rows for each site suits replicas and microbatches alike.
ROWS_PER_SITE = 8
_FORM = (
    "write CARD,UP,DOWN in Mbit/s, as in rtx4090,40,250. A card is one of "
    f"{', '.join(sorted(ACCELERATORS))}, or {CPU}, or is described as in "
    '"gpu(memory = 9.6 GiB, tflops = 60, bandwidth = 760 GB/s)". Join two cards of one '
    "machine with +"
)
_CARD = r"[\w -]+(\([\w ,./=]*\) *)?"
_HOME = re.compile(
    rf"(?P<cards>{_CARD}(\+{_CARD})*),(?P<up>[\w ./]+),(?P<down>[\w ./]+)"
    r"(,(?P<latency>[\w .]+))?"
)
# These rates are assumed between the processes of one machine.
_LOOPBACK = Rates(up=2e9, down=2e9, latency=0.001)


@dataclass(frozen=True)
class SiteMachine:
    """A computer that takes part in the run, as one `--site` describes it.

    Attributes:
        cards: The `device` of each card as a scheme writes it, or else `CPU`.
        rates: Its whole connection.
    """

    cards: tuple[str, ...]
    rates: Rates


def parse_machines(texts: Sequence[str]) -> tuple[SiteMachine, ...]:
    """Returns the machine of each `--site`, or raises `SetupError`."""
    machines = tuple(map(_parse_machine, texts))
    cards = set(list_cards(machines))
    if CPU in cards and len(cards) > 1:
        raise SetupError(
            "all cards would wait for a site that has only a CPU: leave that site out, "
            f"or write `{CPU}` for every site to try a small model"
        )
    return machines


def list_cards(machines: Iterable[SiteMachine]) -> list[str]:
    """Returns the card of each site."""
    return [card for machine in machines for card in machine.cards]


def order_machines(machines: Sequence[SiteMachine], codec: Rotated) -> list[int]:
    """Returns the machines' indices, in the order in which they take the stages."""
    return choose_order([[_share_link(x)] * len(x.cards) for x in machines], codec)


def choose_precision(machines: Iterable[SiteMachine]) -> str:
    """Returns the `precision` of a scheme. Most CPUs only emulate bf16."""
    return "fp32" if CPU in list_cards(machines) else "bf16"


def _parse_machine(text: str) -> SiteMachine:
    match = _HOME.fullmatch(text)
    if match is None:
        raise SetupError(f"--site {text!r} describes no site: {_FORM}")
    cards = tuple(map(_parse_card, match["cards"].split("+")))
    for card in cards:
        if "(" not in card and card not in (*ACCELERATORS, CPU):
            raise SetupError(f"--site {text!r}: the card `{card}` is unknown: {_FORM}")
    up = _add_unit(match["up"], "Mbit/s")
    down = _add_unit(match["down"], "Mbit/s")
    latency = _add_unit(match["latency"] or "30", "ms")
    device = "" if CPU in cards else f"device = {_format_list(cards)}"
    try:
        scheme, _ = load_text(
            f"hardware {{ link site = {up}, {latency}, down = {down}\n{device} }}\n"
            f"mesh {{ site = {len(cards)} }}; replicas over site {{ }}"
        )
    except SchemeError as error:
        message = next(x.message for x in error.diagnostics if x.severity == "error")
        raise SetupError(f"--site {text!r}: {message}: {_FORM}") from None
    return SiteMachine(cards, find_slowest_rates(scheme.hardware[0]))


def _parse_card(text: str) -> str:
    """Returns a card as a scheme writes it.

    Example:
        >>> _parse_card("NVIDIA GeForce RTX 4060 Ti"), _parse_card("3090")
        ('rtx4060ti', 'rtx3090')
    """
    if "(" in text:
        return text.strip()
    name = re.sub(r"nvidia|geforce|[ _-]", "", text.lower())
    return f"rtx{name}" if f"rtx{name}" in ACCELERATORS else name


def _add_unit(figure: str, unit: str) -> str:
    return re.sub(r"(?<=\d)$", f" {unit}", figure.strip())


def format_machines(
    machines: Sequence[SiteMachine],
    strategy: str,
    *,
    first_machine_serves: bool,
    codec: Rotated | None = None,
) -> str:
    """Returns the blocks `hardware`, `mesh` and `parallelism`, as far as needed.

    Without a `codec`, all messages that the first machine relays count as one size.
    """
    cards = list_cards(machines)
    device = cards[0] if len(cards) == 1 else _format_list(cards)
    if CPU in cards:
        device = MEASURED
    if len(cards) == 1:
        return f"hardware {{ device = {device} }}"
    links = [_share_link(machine) for machine in machines for _ in machine.cards]
    lines = ["hardware {", f"device = {device}"]
    if len(machines) == 1:
        links = [_LOOPBACK] * len(cards)
    elif len(cards) > len(machines):
        lines.append("# The cards of one machine each have a share of its connection.")
    if first_machine_serves and len(machines) > 1:
        # What these cards send leaves their machine only by the coordinator's link.
        count = len(machines[0].cards)
        links[:count] = [machines[0].rates] * count
    up = _format_figures(_format_rate(link.up) for link in links)
    down = _format_figures(_format_rate(link.down) for link in links)
    latency = _format_figures(f"{1000 * link.latency:g} ms" for link in links)
    lines.append(f"link site = {up}, {latency}, down = {down}")
    if first_machine_serves and len(machines) > 1:
        lines += _format_coordinator(machines[0], len(cards), codec or Rotated())
    mesh = f"mesh {{ site = {len(cards)} }}"
    return "\n".join([*lines, "}\n", mesh, f"parallelism {{ {strategy} over site }}"])


def _share_link(machine: SiteMachine) -> Rates:
    count = len(machine.cards)
    return machine.rates._replace(
        up=machine.rates.up / count, down=machine.rates.down / count
    )


def _format_coordinator(
    machine: SiteMachine, num_sites: int, codec: Rotated
) -> list[str]:
    """Returns the lines on the link of a coordinator at the first stages' machine."""
    # The cost model charges this link for both messages of a microbatch at each cut.
    loads = list_stage_bits(codec, num_sites)
    remote = loads[len(machine.cards) :]
    relayed = sum(load.sent for load in loads)
    up = _format_rate(machine.rates.up * relayed / sum(x.received for x in remote))
    down = _format_rate(machine.rates.down * relayed / sum(x.sent for x in remote))
    return [
        "# Site 0's machine serves. Its link counts as faster, "
        "since what it relays to or",
        "# from its own stages stays there. For a separate server, write its rates.",
        f"link coordinator = {up}, down = {down}",
    ]


def _format_rate(bits_per_second: float) -> str:
    return f"{bits_per_second / 1e6:.4g} Mbit/s"


def _format_figures(figures: Iterable[str]) -> str:
    """Returns the figure of each site, or a single one if all are equal."""
    listed = list(figures)
    return listed[0] if len(set(listed)) == 1 else _format_list(listed)


def _format_list(values: Iterable[str]) -> str:
    return f"[{', '.join(values)}]"
