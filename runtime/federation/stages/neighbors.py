"""Says which sites may send to each other directly, and what may come that way.

A post for several sites, such as a batch or a norm, travels along a *chain*. Its sender
gives it to the nearest recipient on either side, and each recipient passes it on to the
next. So no site uploads it more than twice, or sees a post that is not meant for it.

Two sites are *neighbors* if a step's post passes between them. Those are consecutive
stages, stages that share a parameter, and site 0 and each replica that it reads for.
"""

from collections.abc import Mapping
from typing import Any

from diamond.runtime.actors.messages import Layouts, RawMessage, to_typed
from diamond.runtime.actors.rounds.protocol import TO_MEMBER, Post
from diamond.runtime.federation.stages.posts import BATCH, Route, Timetable
from diamond.runtime.federation.study import count_bytes

# A post's *weight* is its bytes plus the first of these, so that a limit on weight also
# bounds the number of posts. A site confirms its posts once they weigh the second.
POST_WEIGHT, CONFIRMED_WEIGHT = 2**16, 2**20


def list_next(route: Route | Post, site: int) -> list[int]:
    """Returns the sites to which `site` has to hand a post.

    Example:
        >>> [list_next(Route(1, (0, 2, 3), "norm"), site) for site in range(5)]
        [[], [0, 2], [3], [], []]
    """
    before = [x for x in route.to if x < site <= route.sender]
    after = [x for x in route.to if x > site >= route.sender]
    return before[-1:] + after[:1] if site in (route.sender, *route.to) else []


def list_neighbors(timetable: Timetable, site: int) -> list[int]:
    """Returns the sites with which a site may have a direct route."""
    holders = (
        (route, x) for route in timetable.step for x in (route.sender, *route.to)
    )
    pairs = ({x, y} for route, x in holders for y in list_next(route, x))
    return sorted({x for pair in pairs if site in pair for x in pair} - {site})


def check_numbered(
    timetable: Timetable, site: int, header: Mapping[str, Any], layouts: Layouts
) -> list[int]:
    """Returns the next sites of a post from `site`, or raises `ValueError`.

    Such a post may come early or twice, so its recipient decides whether it is due.
    """
    post = to_typed(RawMessage(dict(header)), TO_MEMBER)
    is_plain = isinstance(post, Post) and len(header) == 6 and post.text is None
    if isinstance(post, Post) and is_plain and len(post.serials or ()) == len(post.to):
        route = Route(post.sender, post.to, post.topic)
        forms = (form for posts in timetable for form in posts.get(route, ()))
        if any(x.fits(layouts) for x in forms) and (sites := list_next(route, site)):
            return sites
    raise ValueError("sent a message that no step calls for")


def limit_weight(timetable: Timetable, site: int, round_length: int) -> int:
    """Returns the most that a site's posts can weigh while they are under way.

    Those are the posts of two instructions, in both directions, and what the two
    streams of each neighbor may have left unconfirmed.
    """
    weights = (
        (POST_WEIGHT + max(map(count_bytes, form.choices)))
        * (round_length + 1 if route.topic == BATCH else 1)
        for posts in timetable
        for route, forms in posts.items()
        if site in (route.sender, *route.to)
        for form in forms
    )
    return 2 * (sum(weights) + CONFIRMED_WEIGHT * len(list_neighbors(timetable, site)))
