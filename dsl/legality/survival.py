"""Legality rules for survival analysis and for descriptive statistics.

They cover the models `cox` (a regression of the time until an event), `kaplan_meier`
(curves of the share that has had no event yet) and `describe` (counts and means). A
regression's setting `also` lists further models to compute from the same rows, and the
rules apply to those too.
"""

from collections.abc import Iterator

from diamond.dsl.legality.finding import Finding
from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.queries.regime import find_model_entry
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.sums import Describe, KaplanMeier, get_also

# A survival curve with more than this many points in time is refused. The limit is
# enough for one a day over 50 years.
MAX_TIMES = 20_000


def check_survival(scheme: Scheme) -> Iterator[Finding]:
    """Checks that the table suits the model, and each further model in `also`."""
    table = scheme.data if isinstance(scheme.data, Table) else Table("")
    main, seen = find_model_entry(scheme.model), set()
    for part in (scheme.model, *get_also(scheme.model)):
        entry = find_model_entry(part)
        path = ("model",) if entry is main else ("model", "also")
        if entry.name in seen:
            message = f"`also` cannot have a second `{entry.name}`"
            advice = "give it a scheme of its own"
            yield Finding("D178", message, path, help=advice, is_unbuilt=True)
        seen.add(entry.name)
        if entry.amount == "time" and main.amount != "time":
            message = f"`{entry.name}` needs times, which `{main.name}` does not model"
            yield Finding("D178", message, path, help="use it alone, or with `cox`")
        match part:
            case KaplanMeier() if not 1 <= part.until / part.every <= MAX_TIMES:
                message = f"`until` must be 1 to {MAX_TIMES:,} times `every`"
                advice = "give both in the target's unit, as `every = 30, until = 1800`"
                yield Finding("D179", message, path, help=advice)
            case KaplanMeier() if table.weight:
                message = "`kaplan_meier` cannot be used with a `weight`"
                advice = "draw the curves in a scheme without it"
                yield Finding("D178", message, path, help=advice, is_unbuilt=True)
            case Describe(quartiles=True) if table.weight:
                message = "`quartiles` cannot be used with a `weight`"
                advice = "find them in a scheme without it"
                yield Finding("D178", message, path, help=advice, is_unbuilt=True)
            case Describe() if table.missing == "mean":
                message = "`describe` would count imputed values as measured"
                yield Finding("D178", message, path, help="set `missing = drop`")
    if main.amount == "time" and table.event is None:
        yield Finding(
            "D179",
            f"`{main.name}` needs an `event` in `data table`",
            ("model",),
            help="add `event = COLUMN`, with 1 for the event and 0 for a censored row",
            depends_on=(("data",),),
        )
