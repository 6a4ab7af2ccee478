"""Compares what is about to leave a site with what its user has agreed to.

The names of columns, categories and classes leave a site in its *scan*, the description
of its files that it sends before training. The text to which the user agrees is no full
record of these names: it shortens long lists, and lists none if the site cannot plan
the run from its own data alone. The names are therefore taken from the scan itself, and
the user is asked again whenever a new name appears.
"""

import math
import re
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from diamond.runtime.core.data.python.user_arrays import read_forms
from diamond.runtime.extensions.tables.scans import to_scan
from diamond.runtime.federation.base_model.digests import is_same_base
from diamond.runtime.federation.messages.protocol import Offer

# This maps a topic, such as "classes", to its names in quotes.
Names = dict[str, list[str]]
# The audit log says in these words why the user was not asked.
LOWER_RATE = "by the earlier consent, as only the learning rate is lower"
# A question ends with this line if its answer lets nothing leave.
ONLY_DOWNLOAD = "this question is only about the download"
_NAMES = "the names that leave, in full"
_NEWS = "changed since this site last agreed"
_NUMBER = r"\d+(?:\.\d+)?(?:e-\d+)?"
# This finds a scheme's constant learning rate, or the peak of its schedule and any end.
# A schedule that is written in any other way does not match, so no end is overlooked.
_RATE = re.compile(
    rf"\n *optimizer += \w+\(lr = (\w+\(peak = )?(?P<rate>{_NUMBER})(?(1)"
    rf"(, (warmup|decay_steps) = [\w .%+]+)*(, end = (?P<end>{_NUMBER}))?\)|[,)])"
)


class Earlier(NamedTuple):
    """Describes a site's latest consent.

    `covers` says whether it includes all that is now asked for, so that the user need
    not agree again. `how` is the way of agreeing that the audit log has recorded.
    """

    covers: bool
    how: str | None = None


# This takes the full statement, the earlier consent, and any summary to show first.
AskConsent = Callable[[str, Earlier, str], str | None]


def list_names(scan: Any, preprocessing: Mapping[str, Any]) -> Names:
    """Returns the names that would leave with a scan.

    If the site sends no scan, the names come from `preprocessing`, which leaves with
    the final model.
    """
    if scan is None and "layout" in preprocessing:
        scan = preprocessing["layout"], preprocessing["survey"]
    names = {"classes": preprocessing.get("classes") or ()}
    match scan:
        # The scan of data other than a table, such as images or text, is
        # `[digests, class names]`.
        case [[str(), *_], classes]:
            names["classes"] = classes
        case [layout, stats, *_]:
            names["classes"] = [target for target, _ in stats.target_counts]
            names["columns of numbers"] = layout.numbers
            names["columns of categories"] = layout.categories
            extras = to_scan(scan).extras
            categories = dict(zip(layout.categories, stats.categories, strict=True))
            for column, values in {**categories, **extras.labels}.items():
                names[f"values of {_quote(column)}"] = values
            for column, codes in extras.codes.items():
                names[f"value labels of {_quote(column)}"] = list(codes.values())
    for array, form in read_forms(preprocessing).items():
        names[f"the array {_quote(array)}"] = [array, *(form.columns or ())]
    return {
        topic: list(map(_quote, values)) for topic, values in names.items() if values
    }


def describe_names(text: str, names: Names) -> str:
    """Returns a paragraph with each list of names that `text` does not show in full."""
    lacking = {
        topic: xs for topic, xs in names.items() if any(x not in text for x in xs)
    }
    return _format_paragraph(_NAMES, _format_names(lacking))


def describe_news(text: str, names: Names, consent: Mapping[str, Any]) -> str:
    """Returns a paragraph with the lines and names that an earlier consent lacks."""
    known_lines = consent.get("text", "").splitlines()
    # The first line has the coordinator's address, which may change without new
    # consent, so it is skipped.
    lines = []
    new_heading_depth = math.inf
    for line in text.splitlines()[1:]:
        depth = len(line) - len(line.lstrip())
        # A heading says nothing without its lines, so known ones are repeated there.
        if depth > new_heading_depth:
            lines.append(f"  {line.strip()}")
            continue
        new_heading_depth = math.inf
        if line not in known_lines:
            lines.append(line.strip())
            if line.endswith(":"):
                new_heading_depth = depth
    known = consent.get("names", {})
    new = {
        topic: sorted(set(xs) - set(known.get(topic, ())))
        for topic, xs in names.items()
    }
    lines += [f"new {line}" for line in _format_names(new)]
    return _format_paragraph(_NEWS, lines)


def covers_lower_rate(text: str, names: Names, consent: Mapping[str, Any]) -> bool:
    """Returns whether all that is new since a consent is a lower learning rate."""
    agreed = re.split(f"\n\n(?:{_NAMES}|{_NEWS}):\n", consent.get("text", ""))[0]
    # As in `describe_news`, the first line is skipped.
    old, new = (x.partition("\n")[2] for x in (agreed, text))
    return lowers_rate(old, new) and not describe_news("", names, consent)


def covers_offer(old: Offer, new: Offer) -> bool:
    """Returns whether a site that has agreed to `old` may follow `new` unasked."""
    return (
        (old.text == new.text or lowers_rate(old.text, new.text))
        and (old.hosts, old.model, old.adapters) == (new.hosts, new.model, new.adapters)
        and is_same_base(old.base, new.base)
        # A site would have to send a tokenizer that the coordinator no longer has.
        and old.tokenizer in (None, new.tokenizer)
        # Under an older format, `privacy` may protect rows and not persons.
        and old.format <= new.format
    )


def lowers_rate(old: str, new: str) -> bool:
    """Returns whether two texts with a scheme differ only in a lower learning rate.

    Another shape of the schedule does not count, since it could weight a round's steps
    so that its update stems from a single batch. So a peak may not fall below the end.
    """
    # A longer number may have made the printer break the call into several lines.
    texts = (re.sub(r"(?<=\()\n *|,\n *(?=\))", "", x) for x in (old, new))
    old, new = (re.sub(r",\n *", ", ", x) for x in texts)
    if not ((before := _RATE.search(old)) and (after := _RATE.search(new))):
        return False
    rate = float(after["rate"])
    end = float(after["end"] or 0)
    undone = new[: after.start("rate")] + before["rate"] + new[after.end("rate") :]
    return undone == old and 0 < rate < float(before["rate"]) and rate >= end


def _format_names(names: Names) -> list[str]:
    return [f"{topic}: {', '.join(xs)}" for topic, xs in names.items() if xs]


def _format_paragraph(title: str, lines: list[str]) -> str:
    return "\n  ".join([f"\n\n{title}:", *lines]) if lines else ""


def _quote(name: Any) -> str:
    return f"`{repr(name)[1:-1]}`" if isinstance(name, str) else f"`{name:.17g}`"
