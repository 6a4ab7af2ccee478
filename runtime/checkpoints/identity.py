"""Decides whether a run may go on from a checkpoint, by scheme, engine and data.

what differs                          may the run go on?
name, hardware, evaluate, checkpoint, yes: they do not change the numbers
keep, metrics
train.steps, stop, non_finite         yes: they say how training goes on
distill                               yes, but not the student's run
devices that share one state          yes, with a note (`layout`): sums have another
                                      order then, so the numbers may differ in bits
the outermost axis's size             with `may_resize`, if it holds replicas (`resize`)
any other field, data                 with `may_change`, if the state has the same
                                      arrays; else the error names what differs
engine                                no
versions                              yes, with a note: the numbers may differ in bits
"""

import contextlib
import dataclasses
import hashlib
import platform
from collections.abc import Callable, Mapping
from importlib import metadata
from typing import Any

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.emit import emit, parse_term
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary import Call, Scheme
from diamond.dsl.vocabulary.optax.signatures import SCHEDULES
from diamond.dsl.vocabulary.scheme import student_of
from diamond.runtime.checkpoints.layout import MESH, drop_layout, has_other_layout
from diamond.runtime.data.dataset import CONTENTS, Fingerprint
from diamond.runtime.failures import SetupError

LIBRARIES = ("diamondc", "jax", "jaxlib", "flax", "optax", "numpy", "orbax-checkpoint")
OPTIMIZER = "train.optimizer"

Meta = dict[str, Any]


def describe_run(
    scheme: Scheme,
    engine: str,
    digests: Mapping[str, str],
    own: Mapping[str, str] | None = None,
) -> Meta:
    """Returns the description of a run that its checkpoints have as `meta`.

    Args:
        scheme: The scheme.
        engine: `mesh` or `reference`.
        digests: Digests of the data, by name.
        own: Descriptions of the caller's own model, loss and optimizer, by the names of
            the fields that they replace.

    Example:
        >>> describe_run(Scheme("tiny"), "mesh", {})["fields"]["train.seed"]
        '0'
    """
    text, own = emit(scheme), own or {}
    optimizer = scheme.train.optimizer
    schedules = set() if OPTIMIZER in own else _find_total_schedules(optimizer)
    return {
        "fields": {**_fields(scheme), "engine": engine, **digests, **own},
        "scheme": text,
        "scheme_sha256": hashlib.sha256(text.encode()).hexdigest(),
        "steps": scheme.train.steps,
        "optimizer": own.get(OPTIMIZER) or format_term(optimizer, with_defaults=True),
        "spanning": sorted(schedules),
        "mesh": {axis.name: axis.size for axis in scheme.mesh},
        "versions": _read_versions(),
    }


def describe_student(scheme: Scheme, members: Meta, digests: Mapping[str, str]) -> Meta:
    """Returns the description of the run of an ensemble's student.

    It has what the student depends on: its own scheme and all of the ensemble's.

    Args:
        scheme: The scheme with `distill`.
        members: The description of the ensemble's run.
        digests: Digests of the data, by name.
    """
    assert scheme.distill is not None
    fields = members["fields"]
    meta = describe_run(student_of(scheme), fields["engine"], digests)
    meta["fields"] |= {
        "distill.temperature": str(scheme.distill.temperature),
        "distill.weight": str(scheme.distill.weight),
        **{
            f"members' {name}": value
            for name, value in fields.items()
            if meta["fields"].get(name) != value
        },
    }
    meta["way_out"] = "move the student's folder away, and it is distilled anew"
    return meta


def describe_settings(scheme: Scheme, fingerprint: Fingerprint) -> dict[str, str]:
    """Returns the settings that processes which train together must share, by name.

    They are more than those of a checkpoint, since processes also evaluate and save
    together.
    """
    train = {
        f"train.{field.name}": str(getattr(scheme.train, field.name))
        for field in dataclasses.fields(scheme.train)
    }
    versions = _read_versions()
    del versions["python"]  # the compiled program does not depend on it
    return {
        **train,
        **_fields(scheme),
        "distill": str(scheme.distill),
        **fingerprint.digests,
        **fingerprint.checksums,
        **versions,
    }


def migrate_digests(saved: Meta, fingerprint: Fingerprint) -> Meta:
    """Returns a checkpoint's description with the digests that it would have today.

    Older checkpoints have a single digest of all arrays. If the data still have it,
    they are the data of the checkpoint.
    """
    fields = _read_texts(saved, "fields")
    if fingerprint.legacy_digest is None or CONTENTS not in fields:
        return saved
    digest = fields.pop(CONTENTS)
    if digest == fingerprint.legacy_digest():
        return {**saved, "fields": {**fields, **fingerprint.digests}}
    return {**saved, "fields": {**fields, **dict.fromkeys(fingerprint.digests, digest)}}


def find_resized_axis(saved: Meta, now: Meta) -> str | None:
    """Returns the outermost axis if only its number of replicas has changed, or None.

    Example:
        >>> before, after = (
        ...     {
        ...         "fields": {
        ...             "mesh": f"site = {size}, chip = 2",
        ...             "replicas over site: consistency": "synchronous",
        ...         }
        ...     }
        ...     for size in (4, 3)
        ... )
        >>> find_resized_axis(before, after), find_resized_axis(before, before)
        ('site', None)
    """
    fields, old_fields = (drop_layout(_read_texts(m, "fields")) for m in (now, saved))
    before, after = old_fields.get(MESH, ""), fields.get(MESH, "")
    # A mesh is written `site = 4, chip = 2`, outermost axis first.
    (old_axis, _, old_inner), (new_axis, _, new_inner) = (
        mesh.partition(", ") for mesh in (before, after)
    )
    name = new_axis.partition(" = ")[0]
    is_same_but_for_size = (
        old_axis.partition(" = ")[0] == name and old_inner == new_inner
    )
    has_replicas = f"replicas over {name}: consistency" in fields
    is_resized = is_same_but_for_size and old_axis != new_axis and has_replicas
    return name if is_resized else None


def is_resharded(saved: Meta, now: Meta) -> bool:
    """Whether other devices share the state, but not other replicas (`layout`)."""
    before, after = (_read_texts(meta, "fields") for meta in (saved, now))
    return has_other_layout(before, after) and find_resized_axis(saved, now) is None


def check_identity(
    saved: Meta, now: Meta, *, may_resize: bool = False, may_change: bool = False
) -> list[str]:
    """Checks that a run would go on with what the checkpoint was trained with.

    Args:
        saved: The checkpoint's description.
        now: The run's description.
        may_resize: Whether the outermost axis may have had another number of replicas.
        may_change: Whether settings may differ, but for the engine.

    Returns:
        A line for each setting that differs.

    Raises:
        SetupError: If it would not, with the fields that differ.
    """
    before, after = (drop_layout(_read_texts(m, "fields")) for m in (saved, now))
    if may_resize and find_resized_axis(saved, now):
        before = {**before, MESH: after[MESH]}
    if "optimizer" in now:
        # The same optimizer may be written with other defaults spelt out.
        optimizer = before.get(OPTIMIZER, "")
        # One that cannot be parsed is of another version of Diamond.
        with contextlib.suppress(SchemeError):
            optimizer = format_term(
                parse_term("optimizer", optimizer), with_defaults=True
            )
        if optimizer == now["optimizer"]:
            before = {**before, OPTIMIZER: after[OPTIMIZER]}
    lines = _describe_differences(before, after)
    if not lines or (may_change and before.get("engine") == after.get("engine")):
        return [line.strip() for line in lines]
    title, subject = "the folder's checkpoint belongs to another scheme:", "scheme"
    names = [name for name in after if before.get(name) != after[name]]
    if len(names) == len(lines) and all(CONTENTS in name for name in names):
        file = names[0].partition(" of ")[2] if len(names) == 1 else ""
        title = (
            f"{f'`{file}`' if file else 'the data'} has changed since this run began:"
        )
        subject = "data"
    ways_out = [now.get("way_out", "give another folder with --out")]
    if "engine" in names:
        if before.get("engine") == "server":
            subject = "scheme and `diamondc launch --engine actors`,"
    elif subject == "scheme" and "way_out" not in now:
        ways_out.append("accept the change with --change")
    if len(lines) == 1 and find_resized_axis(saved, now):
        ways_out.append("let its copies come and go with --resize")
    advice = ", ".join([f"go on with the {subject} as it was", *ways_out[:-1]])
    advice += f", or {ways_out[-1]}"
    raise SetupError("\n".join([title, *lines, advice]))


def note_changes(saved: Meta, now: Meta, note: Callable[[str], None]) -> None:
    """Notes differences with which a run may go on, but which change its numbers."""
    before, after = saved.get("steps"), now.get("steps")
    schedules = now.get("spanning")
    if schedules and before != after:
        names = ", ".join(f"`{name}`" for name in schedules)
        note(
            f"train.steps was {before} and is {after}: {names}, which spans all steps,"
            " goes on by the new number"
        )
    if is_resharded(saved, now):
        old, new = (
            _read_texts(meta, "fields").get(MESH) or "one device"
            for meta in (saved, now)
        )
        note(
            f"the state was shared by {old}, and is by {new} now: sums are formed in "
            "another order, so bits may differ"
        )
    versions = _describe_differences(
        _read_texts(saved, "versions"), _read_texts(now, "versions")
    )
    if versions:
        note("the checkpoint is from other versions, so bits may differ:")
        for line in versions:
            note(line)


def _read_texts(meta: Meta, key: str) -> dict[str, str]:
    """Returns a dict of texts in a description, whatever a checkpoint holds there."""
    texts = meta.get(key)
    items = texts.items() if isinstance(texts, dict) else ()
    # `distribution` was called `law` in earlier versions of Diamond.
    return {
        name: str(text).replace("delays(law = ", "delays(distribution = ")
        for name, text in items
    }


def _describe_differences(
    saved: Mapping[str, str], now: Mapping[str, str]
) -> list[str]:
    return [
        f"  {name}: saved {saved.get(name, 'nothing')}, now {now.get(name, 'nothing')}"
        for name in dict.fromkeys([*saved, *now])
        if saved.get(name) != now.get(name)
    ]


def _fields(scheme: Scheme) -> dict[str, str]:
    """Returns every field that changes the numbers, as the language writes it."""

    def write(term: object) -> str:
        return "nothing" if term is None else format_term(term)

    train = scheme.train
    fields = {
        "model": write(scheme.model),
        "data": write(scheme.data),
        OPTIMIZER: write(train.optimizer),
        "train.loss": write(train.loss),
        "train.seed": str(train.seed),
        "train.precision": train.precision,
        MESH: ", ".join(f"{axis.name} = {axis.size}" for axis in scheme.mesh),
    }
    if train.clip is not None:
        fields["train.clip"] = str(train.clip)
    if train.average is not None:
        fields["train.average"] = write(train.average)
    if train.pretrained is not None:
        fields["train.pretrained"] = train.pretrained
    if train.adapt is not None:
        fields["train.adapt"] = write(train.adapt)
    if train.statistics != "batch":  # earlier versions had no other
        fields["train.statistics"] = train.statistics
    for clause in scheme.parallelism:
        fields[f"parallelism over {clause.axis}"] = write(clause.strategy)
    for block in scheme.replicas:
        for name in ("centralization", "consistency", "compression", "redundancy"):
            fields[f"replicas over {block.axis}: {name}"] = write(getattr(block, name))
    return fields


def _find_total_schedules(call: Call) -> set[str]:
    """Returns the names of an optimizer's schedules that span the whole training."""
    names = {call.name} & {row.name for row in SCHEDULES if row.module == "diamond"}
    for _, value in call.arguments:
        if isinstance(value, Call):
            names |= _find_total_schedules(value)
    return names


def _read_versions() -> dict[str, str]:
    libraries = {name: metadata.version(name) for name in LIBRARIES}
    return {"python": platform.python_version(), **libraries}
