"""Writes the defaults of format 7 into the scheme of a run that began under them.

Each of these defaults lost data or misled. Its value is still a setting that any scheme
may state, so an earlier run needs no code of its own once its scheme states it.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.vocabulary.data import CHAT_CONTEXT, Arrays, Chats, Images, Table, Text
from diamond.dsl.vocabulary.evaluation import Best, Patience, has_direction
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.parallelism import Expert, Population
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.dsl.vocabulary.scheme import Scheme

LAST_FORMAT = 7


def _find_former_values(term: object, scheme: Scheme) -> dict[str, Any]:
    """Returns a term's former defaults, where today's would train otherwise."""
    is_fp64 = scheme.train.precision == "fp64"
    match term:
        case Table() | Arrays() if find_regime(scheme.model).has_gradients:
            is_scaled = isinstance(term, Table) and term.scale != "none"
            return {"read_as": "fp32"} if is_scaled or is_fp64 else {}
        case Chats():
            return {"long": "cut", "max_lost": 1.0, "split": "position"}
        case Images():
            return {"max_lost": 1.0}
        case Text() if (
            term.files or term.sources or not isinstance(term.held_out, int | float)
        ):
            between = {"between": "nothing"} if term.separator is None else {}
            return {"markup": "learn", "max_lost": 1.0, **between}
        case Expert() if isinstance(scheme.model, Transformer):
            return {"capacity": 1.25}
        case Best() | Patience() | Population():
            values = {} if has_direction(term.metric) else {"better": "higher"}
            is_result = isinstance(term, Patience) and not scheme.train.keep
            return values | ({"result": "last"} if is_result else {})
    return {}


def state_former_defaults(
    scheme: Scheme, began_in: int | None, *, has_own_model: bool = False
) -> Scheme:
    """Returns a scheme as a run understands it that began in the format `began_in`.

    `has_own_model` says that a model from Python takes the place of the scheme's.

    Example:
        >>> scheme = Scheme("old", data=Table("t.csv", scale="standard"))
        >>> [state_former_defaults(scheme, n).data.read_as for n in (7, 8, None)]
        ['fp32', None, None]
    """
    if began_in is None or began_in > LAST_FORMAT:
        return scheme
    run = replace(scheme, model=None) if has_own_model else scheme
    stated = _change_settings(run, lambda own, former: former if own is None else own)
    return replace(stated, model=scheme.model)


def state_row_length(scheme: Scheme, began_in: int | None) -> Scheme:
    """Keeps the rows of chats at 512 tokens, which was their limit up to format 3."""
    data, length = scheme.data, getattr(scheme.model, "context", 0)
    is_limited = began_in is not None and began_in <= 3 and length > CHAT_CONTEXT
    if is_limited and isinstance(data, Chats) and not data.context:
        return replace(scheme, data=replace(data, context=CHAT_CONTEXT))
    return scheme


def state_former_trust(scheme: Scheme, began_in: int | None) -> Scheme:
    """Adds the `trusted_network` that every run of an earlier format assumed.

    This is for a start that sends in the clear. Any other keeps its scheme as it is,
    since the setting changes no result, and a served run's sites have agreed to theirs.

    Example:
        >>> [state_former_trust(Scheme("old"), n).trusted_network for n in (7, 8)]
        [True, None]
    """
    if began_in is None or began_in > LAST_FORMAT or scheme.trusted_network is not None:
        return scheme
    return replace(scheme, trusted_network=True)


def omit_former_defaults(scheme: Scheme) -> Scheme:
    """Returns a scheme as format 7 spelled it, which left out its own defaults."""
    return _change_settings(scheme, lambda own, former: None if own == former else own)


def spell_as_begun(scheme: Scheme, began_in: int | None) -> Scheme:
    """Returns a scheme as the sites of a run saw it when they agreed to it."""
    if began_in is None or began_in > LAST_FORMAT:
        return scheme
    return omit_former_defaults(scheme)


def describe_kept(written: Scheme, stated: Scheme) -> str:
    """Tells which settings `state_former_defaults` has added to a scheme."""

    def list_terms(scheme: Scheme) -> list[Any]:
        strategies = (clause.strategy for clause in scheme.parallelism)
        return [scheme.data, scheme.train.keep, scheme.train.stop, *strategies]

    settings = dict.fromkeys(
        f"{name} = {value}"
        for old, new in zip(list_terms(written), list_terms(stated), strict=True)
        for name, value in _find_former_values(old, written).items()
        if getattr(old, name) != getattr(new, name)
    )
    return f"this run keeps {join_words(settings, 'and')}, with which it began"


def _change_settings(scheme: Scheme, choose: Callable[[Any, Any], Any]) -> Scheme:
    """Gives each setting with a former default `choose(its value, that default)`."""

    def change(term: Any) -> Any:
        former = _find_former_values(term, scheme)
        values = {name: choose(getattr(term, name), x) for name, x in former.items()}
        return replace(term, **values) if values else term

    train = scheme.train
    return replace(
        scheme,
        data=change(scheme.data),
        train=replace(train, keep=change(train.keep), stop=change(train.stop)),
        parallelism=tuple(
            replace(x, strategy=change(x.strategy)) for x in scheme.parallelism
        ),
    )
