"""Finds out in which format a run began, and what follows for its scheme and data.

`read_origin` takes an `Origin` from a run's checkpoints, `inputs.json` and privacy
budget. A served run has only the number in its record, for `find_served_origin`.

Whatever a setting can express, `Origin.restate` writes into the scheme, so that no
other code sees a difference. `Origin.choose_rules` turns the rest into the `Rules` that
readers follow. New checkpoints have today's format and replace the old ones, so
`mark_inputs` keeps the first format in `inputs.json`.
"""

import contextlib
import os
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from diamond.dsl.vocabulary.base.arguments import Unlisted
from diamond.dsl.vocabulary.data import Images, Table
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.dsl.vocabulary.queries.roles import (
    find_person_column,
    list_cohort_settings,
    list_padding_axes,
)
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.base.storage import files, presence
from diamond.runtime.base.storage.run_layout import (
    INPUTS_FILE,
    MANIFEST_FILE,
    MAX_INPUTS_BYTES,
    PADDED,
    PRIVACY_FILE,
    ROLES,
    RunDirectory,
    format_step_name,
)
from diamond.runtime.base.storage.untrusted_json import check_type, parse_json
from diamond.runtime.base.storage.visibility import refresh
from diamond.runtime.base.system.notes import NoteFn, as_warning
from diamond.runtime.core.data.rules import KeptRoles, Rules
from diamond.runtime.upgrade.former_defaults import (
    LAST_FORMAT,
    describe_kept,
    state_former_defaults,
    state_row_length,
)
from diamond.runtime.upgrade.former_roles import choose_guess

# Under this key, `inputs.json` has the format in which its run began. A checkpoint has
# its own format under the same key, but is deleted as the run trains on.
FORMAT = "format"


class Origin(NamedTuple):
    """What a run has kept from the release that began it. It can travel as JSON.

    Attributes:
        format: The format in which the run began, if that is an earlier one.
        protects_rows: Whether its private steps have protected rows, and not persons.
        holds_fp32: Whether it has checkpoints, with all parameters in fp32.
        unpadded: The size of each axis along which its last checkpoint has shards
            without padding. None stands for all axes, at any size.
        roles: The roles of its model's arrays, as its last checkpoint has them.
    """

    format: int | None = None
    protects_rows: bool = False
    holds_fp32: bool = False
    unpadded: Mapping[str, int] | None = {}
    roles: Mapping[str, Any] = {}

    def began_by(self, number: int) -> bool:
        """Returns whether the run began in the format `number`, or before."""
        return self.format is not None and self.format <= number

    def restate(
        self, scheme: Scheme, note: NoteFn, *, has_own_model: bool = False
    ) -> Scheme:
        """Returns a scheme with settings that state what it meant when the run began.

        `has_own_model` says that a model from Python takes the place of the scheme's.
        """
        stated = state_former_defaults(scheme, self.format, has_own_model=has_own_model)
        if stated != scheme:
            note(describe_kept(scheme, stated))
        scheme = state_row_length(stated, self.format)
        if self.protects_rows:
            scheme = _keep_rows_as_unit(scheme, note)
        if self.choose_rules(scheme).lacks_cohorts:
            scheme = _keep_all_inputs(scheme, note)
        return scheme

    def choose_rules(self, scheme: Scheme) -> Rules:
        """Returns the rules by which the run gets the inputs that its weights fit.

        A table that has a setting which a release lacked was not read by that release.
        On another number of devices, the state of exchanges is converted in any case.
        """
        data, sizes = scheme.data, list_padding_axes(scheme)
        is_plain = isinstance(data, Table) and not list_cohort_settings(data)
        is_first = self.began_by(1)
        is_unpadded = self.unpadded is None or sizes.items() <= self.unpadded.items()
        return Rules(
            began_in=self.format,
            # These formats took Polish or Turkish text for Western too.
            encoding="cp1252" if self.began_by(7) else None,
            widens_integers=is_first,
            reads_raw_images=is_first,
            guesses_types=is_first and is_plain and not _states_dialect(data),
            lacks_cohorts=is_plain and self.began_by(2),
            misreads_cells=self.began_by(3),
            misreads_configs=is_first,
            # Other windows would be other examples than the promise is about.
            omits_first_tokens=self.began_by(4) and scheme.train.privacy is not None,
            holds_fp32=self.holds_fp32,
            is_unpadded=bool(sizes) and is_unpadded,
            roles=KeptRoles(
                self.roles, choose_guess(scheme) if self.began_by(7) else None
            ),
        )


def find_served_origin(number: int) -> Origin:
    """Returns the origin of a served run, whose record names the format `number`."""
    # No such run has format 1, whose rules would let a coordinator read hidden files.
    if not 1 < number <= LAST_FORMAT:
        return Origin()
    return Origin(number, number <= 3, number <= 4, None if number <= 6 else {})


def read_origin(run_dir: Path) -> Origin:
    """Returns the origin of the run in a directory, which may not have begun."""
    descriptions = list(_read_descriptions(RunDirectory(run_dir)))
    formats = (contents.get(FORMAT) for contents in descriptions)
    earlier = (x for x in formats if type(x) is int and 0 < x <= LAST_FORMAT)
    manifests = [contents for contents in descriptions if "leaves" in contents]
    return Origin(
        format=min(earlier, default=None),
        protects_rows=_has_sampled_rows(run_dir),
        holds_fp32=_holds_fp32(manifests),
        unpadded=_list_unpadded_axes(manifests),
        roles=_read_roles(manifests),
    )


def mark_inputs(rules: Rules) -> dict[str, Any]:
    """Returns the entries of `inputs.json` from which `read_origin` finds the rules."""
    return {FORMAT: rules.began_in} if rules.began_in else {}


def warn_of_rules(rules: Rules, data: object, note: NoteFn) -> None:
    """Warns if a run may misread the files of its `data` block."""
    if rules.guesses_types:
        fault = "guesses the type of each column, so that `01` is `1`"
    elif rules.reads_raw_images and isinstance(data, Images):
        fault = "cuts pixels to 8 bits, and ignores transparency and splits"
    else:
        return
    advice = "if that matters, train in a new directory"
    note(as_warning(f"this run reads as diamondc 0.1.0 did, which {fault}: {advice}"))


def has_first_tokens(run_dir: Path, scheme: Scheme, step: int) -> bool:
    """Returns whether a step's documents began with the tokenizer's first tokens."""
    folder = RunDirectory(run_dir).checkpoints / format_step_name(step)
    number = _read_json(folder / MANIFEST_FILE).get(FORMAT)
    is_earlier = isinstance(number, int) and number <= LAST_FORMAT
    origin = read_origin(run_dir)
    is_kept = origin.choose_rules(scheme).omits_first_tokens
    return not (is_kept or (is_earlier and origin.began_by(4)))


def records_modes(run_dir: Path) -> bool:
    """Returns whether `inputs.json` has the modes of a PyTorch module's layers."""
    return not read_origin(run_dir).began_by(3)


def _states_dialect(data: Any) -> bool:
    dialect = data.encoding, data.separator, data.header, data.quotes
    forms = data.decimal, data.dates, data.target_type, *data.missing_values
    return any(setting is not None for setting in (*dialect, *forms))


def _keep_rows_as_unit(scheme: Scheme, note: NoteFn) -> Scheme:
    privacy, column = scheme.train.privacy, find_person_column(scheme)
    if not (column and privacy and privacy.unit is None):
        return scheme
    warning = as_warning(
        f"this run began with the row as its unit of privacy, and keeps it: to "
        f"protect each `{column}`, train in a new directory"
    )
    note(warning)
    train = replace(scheme.train, privacy=replace(privacy, unit="row"))
    return replace(scheme, train=train)


def _keep_all_inputs(scheme: Scheme, note: NoteFn) -> Scheme:
    data, has_gradients = scheme.data, find_regime(scheme.model).has_gradients
    if has_gradients or not isinstance(data, Table) or data.inputs != ():
        return scheme
    warning = as_warning(
        "this run began when `inputs = []` took all columns, and keeps them: train in "
        "a new directory to take none"
    )
    note(warning)
    return replace(scheme, data=replace(data, inputs=Unlisted()))


def _read_descriptions(run: RunDirectory) -> Iterator[dict[str, Any]]:
    """Yields the contents of the checkpoints' manifests and of `inputs.json`."""
    refresh(run.path)
    # Checkpoints go first: `inputs.json` has the format before they are deleted.
    yield from map(
        _read_json, presence.glob(run.checkpoints, f"step-*/{MANIFEST_FILE}")
    )
    yield _read_json(run.path / INPUTS_FILE)


def _read_json(path: Path) -> dict[str, Any]:
    # Damage is reported by those who need the rest of the file.
    with contextlib.suppress(OSError, ValueError, TypeError):
        data = files.read_regular(path.parent, path.name, MAX_INPUTS_BYTES)
        return check_type(dict, parse_json(data))
    return {}


def _has_sampled_rows(run_dir: Path) -> bool:
    """Returns whether a private run has taken steps that protect single rows.

    Its checkpoints may all be newer than the run, or it may have none yet. Its budget
    says what its steps have protected in any case.
    """
    if not os.path.lexists(run_dir / PRIVACY_FILE):
        return False
    from diamond.runtime.extensions.privacy.ledger import ROW, read_ledger

    bookings = read_ledger(run_dir / PRIVACY_FILE).runs.values()
    return any(x.num_drawn and x.unit == ROW for x in bookings)


def _holds_fp32(manifests: list[dict[str, Any]]) -> bool:
    with contextlib.suppress(KeyError, TypeError, AttributeError):
        dtypes = {
            leaf["dtype"]
            for contents in manifests
            for leaf in contents["leaves"]
            if "params" in leaf["name"].split("/")[:2]
        }
        return dtypes == {"float32"}
    return False


def _list_unpadded_axes(manifests: list[dict[str, Any]]) -> dict[str, int]:
    with contextlib.suppress(KeyError, TypeError, AttributeError, ValueError):
        meta = max(manifests, key=lambda contents: contents["step"])["meta"]
        return {
            name: size
            for name, size in meta["mesh"].items()
            if PADDED not in meta
            and meta["fields"]
            .get(f"parallelism over {name}", "")
            .startswith(("zero", "tensor"))
        }
    return {}


def _read_roles(manifests: list[dict[str, Any]]) -> dict[str, Any]:
    with contextlib.suppress(KeyError, TypeError, ValueError):
        meta = max(manifests, key=lambda contents: contents["step"])["meta"]
        return check_type(dict, meta[ROLES])
    return {}
