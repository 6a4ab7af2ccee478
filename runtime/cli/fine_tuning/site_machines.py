"""Reads the machines of `--site`, and writes their `hardware` block.

A *home* is one machine with its connection. Each of its cards is a site of the run.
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
class Home:
    """A machine.

    Attributes:
        cards: The `device` of each card as a scheme writes it, or else `CPU`.
        rates: Its whole connection.
    """

    cards: tuple[str, ...]
    rates: Rates


def parse_homes(texts: Sequence[str]) -> tuple[Home, ...]:
    """Returns the machine of each `--site`, or raises `SetupError`."""
    homes = tuple(map(_parse_home, texts))
    cards = set(list_cards(homes))
    if CPU in cards and len(cards) > 1:
        raise SetupError(
            "all cards would wait for a site that has only a CPU: leave that site out, "
            f"or write `{CPU}` for every site to try a small model"
        )
    return homes


def list_cards(homes: Iterable[Home]) -> list[str]:
    """Returns the card of each site."""
    return [card for home in homes for card in home.cards]


def order_homes(homes: Sequence[Home], codec: Rotated) -> list[int]:
    """Returns the indices of the homes, in the order in which they take the stages."""
    return choose_order([[_share_link(x)] * len(x.cards) for x in homes], codec)


def choose_precision(homes: Iterable[Home]) -> str:
    """Returns the `precision` of a scheme. Most CPUs only emulate bf16."""
    return "fp32" if CPU in list_cards(homes) else "bf16"


def _parse_home(text: str) -> Home:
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
    return Home(cards, find_slowest_rates(scheme.hardware[0]))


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
    homes: Sequence[Home],
    strategy: str,
    *,
    first_home_serves: bool,
    codec: Rotated | None = None,
) -> str:
    """Returns the blocks `hardware`, `mesh` and `parallelism`, as far as needed.

    Without a `codec`, all messages that the first home relays count as equally large.
    """
    cards = list_cards(homes)
    device = cards[0] if len(cards) == 1 else _format_list(cards)
    if CPU in cards:
        device = MEASURED
    if len(cards) == 1:
        return f"hardware {{ device = {device} }}"
    links = [_share_link(home) for home in homes for _ in home.cards]
    lines = ["hardware {", f"device = {device}"]
    if len(homes) == 1:
        links = [_LOOPBACK] * len(cards)
    elif len(cards) > len(homes):
        lines.append("# The cards of one machine each have a share of its connection.")
    if first_home_serves and len(homes) > 1:
        # What these cards send leaves their home only through the coordinator's link.
        count = len(homes[0].cards)
        links[:count] = [homes[0].rates] * count
    up = _format_figures(_format_rate(link.up) for link in links)
    down = _format_figures(_format_rate(link.down) for link in links)
    latency = _format_figures(f"{1000 * link.latency:g} ms" for link in links)
    lines.append(f"link site = {up}, {latency}, down = {down}")
    if first_home_serves and len(homes) > 1:
        lines += _format_coordinator(homes[0], len(cards), codec or Rotated())
    mesh = f"mesh {{ site = {len(cards)} }}"
    return "\n".join([*lines, "}\n", mesh, f"parallelism {{ {strategy} over site }}"])


def _share_link(home: Home) -> Rates:
    count = len(home.cards)
    return home.rates._replace(up=home.rates.up / count, down=home.rates.down / count)


def _format_coordinator(home: Home, num_sites: int, codec: Rotated) -> list[str]:
    """Returns the lines on the link of a coordinator at the first stages' home."""
    # The cost model charges this link for both messages of a microbatch at each cut.
    loads = list_stage_bits(codec, num_sites)
    remote = loads[len(home.cards) :]
    relayed = sum(load.sent for load in loads)
    up = _format_rate(home.rates.up * relayed / sum(x.received for x in remote))
    down = _format_rate(home.rates.down * relayed / sum(x.sent for x in remote))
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
