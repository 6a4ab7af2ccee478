"""Introduces neighboring sites to each other, so that they can send directly.

Nothing happens here until some site has offered an address. Every start after that is
*briefed*: its instructions go as `Brief`s, which tell the sites to number their posts.
The coordinator then sees only the posts that find no direct route, and some of those
twice, so it checks their form and their amount, and leaves their order to the sites.
"""

import functools
import secrets
from collections.abc import Collection, Mapping
from typing import Any

from diamond.runtime.actors.messages import Layouts
from diamond.runtime.actors.rounds.protocol import Instruction, Post
from diamond.runtime.actors.stages.step import ACTIVATIONS
from diamond.runtime.federation.coordinator.guest import Guest
from diamond.runtime.federation.coordinator.reception import Reception
from diamond.runtime.federation.network.authority import Authority
from diamond.runtime.federation.network.certificates import SERVER_DOMAIN
from diamond.runtime.federation.network.peers import Card
from diamond.runtime.federation.protocol import Neighbors
from diamond.runtime.federation.stages import neighbors
from diamond.runtime.federation.stages.posts import Allowance, Route
from diamond.runtime.federation.stages.study import StageStudy
from diamond.runtime.federation.study import count_bytes

REPORT_SECONDS = 10.0  # A site reports its busy routes at least this often.


class Introductions:
    """Tells each ready site of its neighbors, whenever those change."""

    def __init__(
        self, study: StageStudy, reception: Reception, patience: float
    ) -> None:
        self._timetable, self._reception = study.timetable, reception
        # A report counts as progress, so a slow transfer is not taken for a hang.
        self._report_seconds = min(REPORT_SECONDS, patience / 4)
        self._limit_weight = functools.cache(
            functools.partial(neighbors.limit_weight, study.timetable)
        )
        self._round_length = 0
        self._credits: dict[int, int] = {}  # the weight that each site may still relay
        self._cards: dict[int, Card] = {}  # by connection
        self._has_address = False

    def update(self, guests: Collection[Guest]) -> None:
        """Sends new cards if the ready sites, the `guests`, are others than before."""
        willing = {x.connection: x for x in guests if x.address is not None}
        if willing.keys() == self._cards.keys():
            return
        authority = Authority.open(self._reception.run_dir)
        pems = {site: x.decode() for x, site in authority.list_admitted().items()}
        former, self._cards = self._cards, {}
        for number, guest in willing.items():
            name = secrets.token_hex(16) + SERVER_DOMAIN
            card = Card(pems.get(guest.site, ""), guest.address or "", name)
            self._cards[number] = former.get(number, card)
        # A site that has just been revoked has no certificate, and is about to be lost.
        cards = {willing[x].site: y for x, y in self._cards.items() if y.certificate}
        self._has_address |= any(x.address for x in cards.values())
        for guest in willing.values():
            if guest.connection not in former:
                guest.neighbors = neighbors.list_neighbors(self._timetable, guest.site)
            if self._has_address and (own := cards.get(guest.site)):
                near = ((x, cards[x]) for x in guest.neighbors if x in cards)
                told = {str(x): [*y] for x, y in near if y.address or own.address}
                guest.introduced = guest.introduced | {*map(int, told)}
                pem = own.address and authority.sign_server(own.name, own.certificate)
                self._reception.send(guest, Neighbors(told, pem, self._report_seconds))

    def brief(self, guest: Guest, given: Instruction, allowance: Allowance) -> None:
        """Decides whether a site is briefed, and if so renews what it may relay."""
        if self._has_address and (given.restores or given.catches_up):
            guest.brief = {} if guest.brief is None else guest.brief
        if guest.brief is not None:
            self._round_length = max(self._round_length, len(given.shard_ids))
            # A post that has gone to both sides is relayed twice if both routes fail.
            limit = self._limit_weight(guest.site, self._round_length)
            self._credits[guest.site] = 2 * limit
            guest.owed.delegate(
                Post.kind, functools.partial(self._spend, guest, allowance)
            )
            # Activations that have no other way must still come before their loss.
            may_bypass = guest.site + 1 in guest.introduced
            allowance.forget_posts(None if may_bypass else ACTIVATIONS)

    def _spend(
        self,
        guest: Guest,
        allowance: Allowance,
        header: Mapping[str, Any],
        layouts: Layouts,
    ) -> None:
        """Checks a numbered post on its connection's thread, or raises `ValueError`."""
        site = guest.site
        neighbors.check_numbered(self._timetable, site, header, layouts)
        route = Route(*(header[name] for name in Route._fields))
        is_handed = any(site in neighbors.list_next(route, x) for x in guest.introduced)
        if route.sender != site and not is_handed:
            raise ValueError("sent a post that cannot have been handed to it")
        if route.topic == ACTIVATIONS and site + 1 not in guest.introduced:
            plain = {key: x for key, x in header.items() if key != "serials"}
            allowance.spend(plain, layouts)
        self._credits[site] -= neighbors.POST_WEIGHT + count_bytes(layouts)
        if self._credits[site] < 0:
            raise ValueError("sent more posts than the steps call for")
