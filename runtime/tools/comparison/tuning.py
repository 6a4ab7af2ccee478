"""Fits the lists of `--tune` to each variant, and tells if a list was too short.

A *setting* has one override from each list whose path the variant has.
"""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import fields, is_dataclass

from diamond.dsl.diagnostics.diagnostic import Diagnostic, SchemeError
from diamond.dsl.load import LoadResult
from diamond.dsl.overrides import read_path
from diamond.dsl.vocabulary import Call
from diamond.dsl.vocabulary.optax.signatures import SCHEDULES, find_signature
from diamond.runtime.failures import InvalidSchemeError
from diamond.runtime.tools.comparison.variants import Variant, VariantLoader

type Setting = tuple[str, ...]

# These are the codes of an unknown argument, setting and path.
_UNKNOWN_NAMES = ("D021", "D022", "D071")
# Of a schedule's arguments, these are rates.
_RATES = ("peak", "end", "value", "init_value", "peak_value", "end_value")


class Tuning:
    """Loads variants with the settings that they can take.

    Args:
        loader: Loads them.
        lists: For each path that is tuned, an override for each of its values.
    """

    def __init__(self, loader: VariantLoader, lists: Sequence[Sequence[str]]) -> None:
        self._loader = loader
        self._lists = lists
        self._errors: dict[str, SchemeError] = {}  # by a path that a variant lacks
        self._found: set[str] = set()
        self._rates = {
            read_path(own[0]) for own in lists if None not in map(_read_number, own)
        }

    def load(self, variant: Variant) -> dict[Setting, LoadResult]:
        """Returns a variant with each of its settings, or raises as the loader does."""
        combinations = dict.fromkeys(itertools.product(*self._lists))
        return dict(self._load_setting(variant, each) for each in combinations)

    def check_paths(self) -> None:
        """Raises `SchemeError` for a path that none of the loaded variants has."""
        for path, error in self._errors.items():
            if path not in self._found:
                raise error

    def _load_setting(
        self, variant: Variant, setting: Setting
    ) -> tuple[Setting, LoadResult]:
        try:
            loaded = self._loader.load(variant, setting)
        except SchemeError as error:
            lacking = {*setting}.intersection(map(_find_lacking, error.diagnostics))
            if not lacking:
                raise
            self._errors |= dict.fromkeys(map(read_path, lacking), error)
            rest = tuple(text for text in setting if text not in lacking)
            return self._load_setting(variant, rest)
        self._found.update(map(read_path, setting))
        kept = tuple(self._keep_schedule(variant, setting, x, loaded) for x in setting)
        return kept, loaded if kept == setting else self._loader.load(variant, kept)

    def _keep_schedule(
        self, variant: Variant, setting: Setting, override: str, loaded: LoadResult
    ) -> str:
        """Makes a number set the peak of a schedule that it would replace."""
        path, _, value = override.partition("=")
        if read_path(override) not in self._rates:
            return override
        try:
            others = [text for text in setting if text != override]
            before = self._loader.load(variant, others).scheme
        except SchemeError:  # The file is valid only with this number.
            return override
        old, new = ([*_iter_schedules(x)] for x in (before, loaded.scheme))
        if len(old) <= len(new):
            return override
        call = next((x for x in old if x not in new), old[0])
        rates = {
            name: x
            for name, x in call.arguments
            if name in _RATES and isinstance(x, int | float)
        }
        if not rates or "." not in path:
            raise InvalidSchemeError(
                f"tuning `{path}` would replace the schedule `{call.name}` by a "
                "constant: write `let peak = ...` for its rate, and tune `peak`"
            )
        return f"{path.strip()}.{max(rates, key=rates.__getitem__)}={value}"


def _find_lacking(error: Diagnostic) -> str | None:
    """Returns the override of which an error does not know the path."""
    source, span = error.source, error.span
    if source and span and error.code in _UNKNOWN_NAMES:
        return source.text if span.stop <= source.text.find("=") else None
    return None


def _iter_schedules(value: object) -> Iterator[Call]:
    if isinstance(value, Call) and find_signature(value.name, SCHEDULES):
        yield value
    elif is_dataclass(value):
        yield from _iter_schedules(tuple(getattr(value, x.name) for x in fields(value)))
    elif isinstance(value, tuple):
        yield from itertools.chain.from_iterable(map(_iter_schedules, value))


def _read_number(override: str) -> float | None:
    try:
        return float(override.partition("=")[2])
    except ValueError:
        return None


def list_ends(best: Setting, tried: Sequence[Setting]) -> Iterator[tuple[str, str]]:
    """Yields the paths whose best number is the first or last tried, and that end.

    Example:
        >>> [*list_ends(("lr=3", "b=2"), [("lr=1", "b=1"), ("lr=3", "b=2"), ("b=4",)])]
        [('lr', 'upper')]
    """
    for override in best:
        path, number = read_path(override), _read_number(override)
        own = (x for setting in tried for x in setting if read_path(x) == path)
        numbers = {x for x in map(_read_number, own) if x is not None}
        # Nothing lies below a decay or a momentum of 0.
        if number and len(numbers) > 1 and number in (min(numbers), max(numbers)):
            yield path, "upper" if number == max(numbers) else "lower"
