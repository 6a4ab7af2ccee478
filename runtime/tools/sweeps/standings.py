"""Ranks the trials of a hyperparameter search.

A *trial* is one training run with one choice of values, and the search records each in
a file, its *journal*. The ranking needs nothing but that file, so `diamondc report` can
show a search without its model or its data.
"""

import contextlib
import math
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from diamond.dsl.emit import emit_scheme
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.vary import Choice, Domain, Range
from diamond.runtime.base.storage.run_layout import JOURNAL_FILE
from diamond.runtime.core.checkpoints.identity import read_versions
from diamond.runtime.failures import SetupError
from diamond.runtime.tools.comparison.journal import Journal
from diamond.runtime.tools.sweeps.trial import Trial, read_trial

# The journal's entry of this name has the scheme, the metric and the varied settings,
# so that a report can show them.
SEARCH_KEY = ("search",)


@dataclass(eq=False)
class Standings:
    """What a search varies, by which metric it ranks, and its trials so far.

    Attributes:
        name: The name of the scheme, the training configuration that is searched.
        metric: The held-out metric that ranks the trials.
        sign: 1 if a lower metric is better, -1 if a higher one is, and 0 if the journal
            does not say.
        domains: For each setting that varies, its range or its list of values.
        trials: The trials in the order of their start. Only the last can be *paused*,
            which means that it was interrupted and can be resumed.
    """

    name: str
    metric: str
    sign: int
    domains: tuple[Domain, ...]
    trials: list[Trial] = field(default_factory=list)

    @property
    def best(self) -> Trial | None:
        """The best of the finished trials."""
        finished = [trial for trial in self.trials if trial.status == "finished"]
        return min(finished, key=self.rank, default=None)

    def rank(self, trial: Trial) -> tuple[bool, float]:
        """Returns a key by which better trials sort first."""
        value = math.inf if trial.value is None else self.sign * trial.value
        return trial.status != "finished", value

    def describe(self, scheme: Scheme) -> dict[str, Any]:
        """Returns the journal's entry under `SEARCH_KEY`, written before any trial."""
        origin = {"scheme": emit_scheme(scheme), "versions": read_versions()}
        return asdict(self) | origin

    def read_trials(self, journal: Journal) -> None:
        """Adds the journal's trials, up to the first that is paused or damaged."""
        paths = {domain.path for domain in self.domains}
        while trial := read_trial(journal.get(("trial", len(self.trials) + 1)), paths):
            self.trials.append(trial)
            if trial.status == "paused":
                break


def read_standings(directory: Path) -> tuple[Standings, dict[str, Any]]:
    """Returns the search in a directory, and the journal's entry that describes it.

    That entry has the text of the `scheme` and the `versions` of the libraries. It is
    empty if the journal has only trials.

    Raises:
        SetupError: If the journal does not say what was searched.
    """
    way_out = "repeat `diamondc sweep`, which trains nothing twice"
    path = directory / JOURNAL_FILE
    journal = Journal([path], print, command="sweep", way_out=way_out)
    with contextlib.suppress(TypeError, KeyError, ValueError):
        if saved := journal.get(SEARCH_KEY) or {}:
            domains = ((Range if "low" in x else Choice)(**x) for x in saved["domains"])
            search = Standings(
                saved["name"], saved["metric"], saved["sign"], (*domains,)
            )
        else:
            # A journal from an earlier release has no such entry, so the names of the
            # varied settings are taken from its first trial.
            first = journal.get(("trial", 1))["values"]
            domains = (Choice(name, (first[name],)) for name in first)
            search = Standings(directory.name, "metric", 0, (*domains,))
        search.read_trials(journal)
        return search, saved
    raise SetupError(f"{path} does not say what was searched: {way_out}")
