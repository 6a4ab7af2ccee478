"""Describes a run, as its checkpoints record it, and reads that description back.

The description covers the scheme, the data and the libraries' versions.
`compatibility.py` compares two of them, to decide whether a run may resume.
"""

import dataclasses
import hashlib
import platform
import re
from collections.abc import Mapping
from importlib import metadata
from pathlib import Path
from typing import Any

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.diagnostics.wording import shorten
from diamond.dsl.emit import emit_scheme
from diamond.dsl.legality.timeline import iter_phases
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary import Call, Local, Percent, Range, Scheme
from diamond.dsl.vocabulary.optax.signatures import SCHEDULES
from diamond.dsl.vocabulary.queries.clients import count_round_steps
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.dsl.vocabulary.queries.roles import (
    find_person_column,
    has_population,
    list_dividing_clauses,
    unset_waivers,
)
from diamond.dsl.vocabulary.scheme import student_of
from diamond.runtime.core.checkpoints.layout import (
    MESH_FIELD,
    SHARING_PREFIX,
    STRATEGY_PREFIX,
)
from diamond.runtime.core.data.dataset import Fingerprint
from diamond.runtime.failures import SetupError
from diamond.runtime.upgrade.former_words import load_former, update_words

LIBRARIES = ("diamondc", "jax", "jaxlib", "flax", "optax", "numpy", "orbax-checkpoint")
OPTIMIZER_FIELD = "train.optimizer"
# This key of the metadata has checksums of the data's files. They are not compared, and
# only serve to name a file once the digest of all data has turned out to differ.
CHECKSUMS = "checksums"
# Under this key, the metadata has `Task.packings`, if there are any.
PACKINGS = "packings"
# Under this key, it has the digests of the user's code, if there is any.
CODE = "code"
# This key is true if the model follows from the optimizer's state (`eval_params.py`).
EVAL_PARAMS = "eval_params"

# A JSON description of a run. It is stored in checkpoints, so its keys cannot change.
Meta = dict[str, Any]


def describe_run(
    scheme: Scheme,
    engine: str,
    digests: Mapping[str, str],
    user_parts: Mapping[str, str] = {},
) -> Meta:
    """Returns the metadata to store with a run's checkpoints.

    Args:
        scheme: The training configuration.
        engine: Name of the execution engine, e.g. `"mesh"` or `"reference"`.
        digests: Content digests of the dataset, keyed by display name.
        user_parts: Descriptions of a user-defined model, loss or optimizer, keyed by
            the scheme field that each replaces.

    Returns:
        A JSON-serializable dict. `"fields"` holds the settings that must match on
        resume, and `"spanning"` lists the schedules that depend on `train.steps`.

    Example:
        >>> describe_run(Scheme("tiny"), "mesh", {})["fields"]["train.seed"]
        '0'
    """
    text = emit_scheme(scheme)
    fields = {**describe_fields(scheme), "engine": engine, **digests, **user_parts}
    schedules: set[str] = set()
    optimizer = user_parts.get(OPTIMIZER_FIELD)
    if optimizer is None:
        optimizer = format_term(scheme.train.optimizer, with_defaults=True)
        schedules = _find_run_length_schedules(scheme.train.optimizer)
    for call in filter(None, (group.optimizer for group in scheme.train.groups)):
        schedules |= _find_run_length_schedules(call)
    for phase, local in iter_phases(scheme, Local):
        if isinstance(local.outer, Call) and phase.stop is None:
            schedules |= _find_run_length_schedules(local.outer)
    return {
        "fields": fields,
        "scheme": text,
        "scheme_sha256": hashlib.sha256(text.encode()).hexdigest(),
        "steps": scheme.train.steps,
        "optimizer": optimizer,
        "spanning": sorted(schedules),
        "mesh": {axis.name: axis.size for axis in scheme.mesh},
        "versions": read_versions(),
    }


def describe_student(
    scheme: Scheme, ensemble_meta: Meta, digests: Mapping[str, str]
) -> Meta:
    """Returns the checkpoint metadata of a student distilled from an ensemble.

    The ensemble's settings are included, since they determine the student's targets.

    Args:
        scheme: The ensemble's scheme. Must have a `distill` block.
        ensemble_meta: Result of `describe_run` for the ensemble.
        digests: Content digests of the dataset.
    """
    assert scheme.distill is not None
    fields = ensemble_meta["fields"]
    meta = describe_run(student_of(scheme), fields["engine"], digests)
    meta["fields"]["distill.temperature"] = str(scheme.distill.temperature)
    meta["fields"]["distill.weight"] = str(scheme.distill.weight)
    for name, value in fields.items():
        if meta["fields"].get(name) != value:
            meta["fields"][f"members' {name}"] = value
    # Overrides the remedy that `check_identity` suggests on a mismatch.
    meta["way_out"] = "remove the student's directory to distill it again"
    return meta


def describe_settings(scheme: Scheme, fingerprint: Fingerprint) -> dict[str, str]:
    """Returns the settings that must be equal across the processes of a run.

    This is stricter than the check on resume, because processes also evaluate, save and
    stop together.
    """
    train = {
        f"train.{field.name}": str(getattr(scheme.train, field.name))
        for field in dataclasses.fields(scheme.train)
    }
    versions = read_versions()
    del versions["python"]  # the compiled program does not depend on it
    return {
        **train,
        **describe_fields(scheme),
        "distill": str(scheme.distill),
        **fingerprint.digests,
        **fingerprint.checksums,
        **versions,
    }


def read_saved_scheme(saved: Meta, run_dir: Path) -> Scheme:
    """Returns the scheme that a checkpoint of the run in `run_dir` was trained with.

    Raises:
        SetupError: If the checkpoint has none, or none that this release can read.
    """
    text = saved.get("scheme")
    if not isinstance(text, str):
        raise SetupError(f"the checkpoint in {run_dir} does not record its scheme")
    try:
        # The source name is deliberately not a real file. Settings must come from the
        # saved text, not from any pretrained weights that are in the directory now.
        return load_former(text, f"{run_dir}/scheme")
    except SchemeError as error:
        first = next(d for d in error.diagnostics if d.severity == "error")
        start = first.span.start if first.span else 0
        line = text.split("\n")[text.count("\n", 0, start)].strip()
        version = read_strings(saved, "versions").get("diamondc", "unknown")
        advice = f"open the run with the version of diamondc that wrote it ({version})"
        # Plugins add words to these settings only.
        settings = r"^(model|data|loss|optimizer)\b|\b(compression|consistency|outer) ="
        is_unknown = re.search(settings, line) and first.code == "D023"
        if is_unknown or first.message.startswith("`topology`"):
            advice = f"pass its plugins with --plugin, or {advice}"
        raise SetupError(
            f"the checkpoint in {run_dir} has a scheme that cannot be read: "
            f"{first.code} {first.message}, in {shorten(line, 80)!r}; {advice}"
        ) from error


def read_strings(meta: Meta, key: str) -> dict[str, str]:
    """Returns `meta[key]` as a dict of strings, or `{}` if missing or malformed."""
    section = meta.get(key)
    items = section.items() if isinstance(section, dict) else ()
    return {name: update_words(str(text)) for name, text in items}


def describe_fields(scheme: Scheme) -> dict[str, str]:
    """Returns each setting that affects the numerics, formatted as scheme source."""

    def to_text(setting: object) -> str:
        return "nothing" if setting is None else format_term(setting)

    train = scheme.train
    fields = {
        "model": to_text(scheme.model),
        "data": to_text(unset_waivers(scheme.data)),
        OPTIMIZER_FIELD: to_text(train.optimizer),
        "train.loss": to_text(train.loss),
        "train.seed": str(train.seed),
        "train.precision": train.precision,
        MESH_FIELD: ", ".join(f"{axis.name} = {axis.size}" for axis in scheme.mesh),
    }
    # Unset options are omitted, so that checkpoints which predate them still match.
    if train.products != "none":
        fields["train.products"] = train.products
    if train.clip is not None:
        fields["train.clip"] = str(train.clip)
    if train.skip_spikes is not None:
        fields["train.skip_spikes"] = str(train.skip_spikes)
    for name in ("average", "adapt"):
        if (term := getattr(train, name)) is not None:
            fields[f"train.{name}"] = to_text(term)
    if train.privacy is not None:
        # A checkpoint that names no unit protects rows, even if its table has a
        # `group`.
        unit = "person" if find_person_column(scheme) else None
        fields["train.privacy"] = to_text(dataclasses.replace(train.privacy, unit=unit))
    if train.pretrained is not None:
        fields["train.pretrained"] = train.pretrained
    if train.groups:
        fields["train.groups"] = ", ".join(map(to_text, train.groups))
    if train.statistics != "batch":
        fields["train.statistics"] = train.statistics
    if find_regime(scheme.model).may_converge:
        fields["train.tolerance"] = str(train.tolerance)
    dividing = list_dividing_clauses(scheme)
    for clause in scheme.parallelism:
        prefix = STRATEGY_PREFIX if clause in dividing else SHARING_PREFIX
        fields[prefix + clause.axis] = to_text(clause.strategy)
    if has_population(scheme):  # Otherwise a run does not read `vary`.
        # Unlike `emit_scheme`, the text that checkpoints have stored omits units.
        fields["vary"] = "; ".join(
            f"{x.path} = {x.low} .. {x.high}{' log' * x.is_log}"
            for x in scheme.vary
            if isinstance(x, Range)
        )
    for block in scheme.replicas:
        for name in ("centralization", "consistency", "compression", "redundancy"):
            clause = getattr(block, name)
            fields[f"replicas over {block.axis}: {name}"] = to_text(clause)
        for name in ("clients", "epochs"):
            if (number := getattr(block, name)) is not None:
                fields[f"replicas over {block.axis}: {name}"] = str(number)
        if block.clients is not None:
            name = f"replicas over {block.axis}: steps of a round"
            fields[name] = str(count_round_steps(scheme))
    return fields


def _find_run_length_schedules(call: Call) -> set[str]:
    """Returns the schedules in an optimizer expression that depend on `train.steps`."""
    # Diamond's schedules stretch over the run, whereas optax's take explicit lengths.
    names = {
        row.name
        for row in SCHEDULES
        if row.name == call.name and row.module == "diamond"
    }
    for _, value in call.arguments:
        if isinstance(value, Call):
            names |= _find_run_length_schedules(value)
        elif isinstance(value, Percent):
            names.add(call.name)
    return names


def read_versions() -> dict[str, str]:
    """Returns the versions of Python and of the libraries, by name."""
    libraries = {name: metadata.version(name) for name in LIBRARIES}
    return {"python": platform.python_version(), **libraries}
