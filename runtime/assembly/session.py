"""Turns a checked scheme into a `Session`: opens its data and builds its task.

A scheme is the user's declaration of a run, and a task is its model, loss and optimizer
as pure functions. `open_session` opens the data first, since the data decides the
model's size. It then sets up the devices, and builds the task last.
"""

import functools
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import jax

from diamond.compiler.backend.compat import make_mesh
from diamond.compiler.backend.folding import count_used_devices
from diamond.compiler.program.estimation.folded import describe_folded_program
from diamond.compiler.program.overlap_plan import can_overlap, has_delayed_means
from diamond.compiler.step.batch_tree import Template
from diamond.dsl.check.pretrained import fill_base
from diamond.dsl.vocabulary import Policy, Scheme
from diamond.dsl.vocabulary.phases import Epochs, Tokens
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.dsl.vocabulary.queries.selection import keep_best_of_stop
from diamond.dsl.vocabulary.registry import term_name
from diamond.dsl.vocabulary.scheme import student_of
from diamond.dsl.vocabulary.site_data import Descriptions
from diamond.runtime import devices
from diamond.runtime.assembly import loading, methods, models, network_trust, pretrained
from diamond.runtime.base.console.hazards import HazardLog
from diamond.runtime.base.processes import ALONE, Peers, placement
from diamond.runtime.base.processes.peers import (
    check_same_settings,
    fail_together,
    share_links,
)
from diamond.runtime.base.storage.program_cache import close_cache_if_protected
from diamond.runtime.core.data import Dataset
from diamond.runtime.core.data.dataset import LogFn, no_log
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.python.user_arrays import FORMS
from diamond.runtime.core.data.rules import unset_empty_inputs
from diamond.runtime.core.data.sites.dataset import SiteDataset
from diamond.runtime.core.tasks.lengths import convert_lengths
from diamond.runtime.core.tasks.task import make_task
from diamond.runtime.core.tasks.user_code.digests import Likeness, compare_code
from diamond.runtime.core.tasks.user_code.model_inputs import CALL, describe_call
from diamond.runtime.core.tasks.user_code.user_codec import (
    check_own_codecs,
    list_codec_code,
)
from diamond.runtime.core.tasks.user_code.user_parts import NO_USER_PARTS, UserParts
from diamond.runtime.core.training.options import check_options, count_mesh_devices
from diamond.runtime.core.training.session import Session
from diamond.runtime.failures import InvalidSchemeError, SetupError, wrap_value_errors

_USUAL_READING = ReadOptions()
_NO_OVERLAP_MESSAGE = (
    "--overlap has no effect here: it needs `pipelined`, or `local` with a delay, over "
    "an all-reduce of several replicas, on the mesh engine"
)


def open_session(
    scheme: Scheme,
    root: Path,
    *,
    engine: str | None = "mesh",
    num_devices: int | None = None,
    force_virtual: bool = False,
    peers: Peers = ALONE,
    overlap: bool | None = None,
    user_parts: UserParts = NO_USER_PARTS,
    user_data: Dataset | None = None,
    note: LogFn = no_log,
    run_dir: Path | None = None,
    policies: Sequence[Policy] = (),
    descriptions: Descriptions | None = None,
    reading: ReadOptions = _USUAL_READING,
    resumes: tuple[Path, Path | None] | None = None,
    cuts_blocks: bool = False,
) -> Session:
    """Loads a scheme's data, initializes the devices and builds the task.

    Call this before anything else uses a JAX device, and on all processes together.

    Args:
        scheme: A scheme that has passed the static checks.
        root: Directory against which paths in the scheme are resolved.
        engine: `"mesh"` sets up all devices of the mesh, and `"reference"` only one.
            None also sets up one, for a session that is planned but never trained.
        num_devices: A divisor of the mesh's size, onto which the mesh is folded. None
            takes a device for each member, or else as many as the machine has.
        force_virtual: Whether to force virtual CPU devices, to compile without running.
        peers: The connected process group.
        overlap: Whether collectives whose results are applied with a delay run
            concurrently with later steps. None enables this for a run of several
            processes, if that is possible.
        user_parts: A user-defined model, loss or optimizer that overrides the scheme's.
        user_data: A dataset that overrides the scheme's, or None.
        note: Receives messages about slow preparation, such as converting data files.
        run_dir: The run directory, whose run may have begun under other defaults.
        policies: Limits on the local sites' data, besides the scheme's own.
        descriptions: Gives a site's own file names, column names, codes and units, for
            a table that differs from what the scheme expects (`--site-data`).
        reading: Says which files of pretrained weights may be missing, and without a
            `run_dir` by which rules the data is read. The rest is filled in here.
        resumes: The run's own directory and any checkpoint that it branches from, which
            tell its place in the data. The default is `run_dir`, without a branch.
        cuts_blocks: As for `make_task`.

    Raises:
        SetupError: If devices are missing, or the processes cannot divide the mesh or
            have different settings.
        InvalidSchemeError: If the model, data and loss are incompatible.
        DataError: If the data cannot be loaded.

    Example:
        >>> from diamond.dsl.vocabulary import Digits, Mlp
        >>> scheme = Scheme("tiny", Mlp(width=8, layers=1), Digits(batch=32))
        >>> open_session(scheme, Path(".")).plan.num_parameters
        610
    """
    num_processes = peers.num_processes
    check_options(scheme, engine, num_devices, num_processes)
    close_cache_if_protected(scheme)
    regime = find_regime(scheme.model)
    if precision := regime.precision:
        scheme = replace(scheme, train=replace(scheme.train, precision=precision))
    mesh_size = count_mesh_devices(scheme)
    num_wanted = num_devices or mesh_size
    if overlap and num_wanted < mesh_size:
        raise SetupError(
            f"--overlap needs the mesh's {mesh_size} devices: omit it, or --devices"
        )
    wants_overlap = num_processes > 1 if overlap is None else overlap
    wants_overlap = wants_overlap and num_wanted == mesh_size
    has_twins = wants_overlap and engine == "mesh" and has_delayed_means(scheme)
    with fail_together(peers):
        parts = models.add_imported(scheme, root, user_parts)
        # A stage fetches its own files, once the cut is known and its user has agreed.
        if not reading.may_lack_shards:
            needs_weights = not reading.lacks_weights
            pretrained.fetch_pretrained(scheme, root, note, needs_weights=needs_weights)
    log = HazardLog(note, scheme.train.allow)
    options = replace(reading, root=root, log=log)
    scheme = fill_base(scheme, root.joinpath)
    if run_dir:
        scheme, rules = loading.recall_run(
            scheme, options, run_dir, peers, has_own_model=parts.model is not None
        )
        options = replace(options, rules=rules)
    scheme = replace(scheme, data=unset_empty_inputs(scheme.data, scheme.model))
    scheme = keep_best_of_stop(scheme)
    network_trust.check_peers(scheme, peers, policies, run_dir)
    place = None
    # A private run draws each batch anew, and must store nothing about its files.
    if run_dir and regime.has_gradients and not scheme.train.privacy:
        # Checkpoints import Orbax, which is slow, and which no estimate needs.
        from diamond.runtime.core.training.saving.places import read_place

        place = read_place(scheme, *(resumes or (run_dir, None)), peers)
        options = replace(options, rules=options.rules._replace(place=place))
    data, template = loading.load_data(
        scheme, options, user_data, peers, policies, user_parts, descriptions
    )
    if (loader := data.fingerprint.loader) and "short_batches" in scheme.train.allow:
        loader.allow_short_batches()
    counts_epochs = isinstance(scheme.train.steps, Epochs | Tokens)
    is_in_epochs = isinstance(scheme.train.steps, Epochs)
    with wrap_value_errors():
        scheme = convert_lengths(scheme, data)
    if num_processes > 1:
        from diamond.runtime.core.checkpoints.identity import describe_settings

        # The processes compare their settings now. During the setup of the devices, a
        # mismatch would cause an error that does not name its cause.
        settings = describe_settings(scheme, data.fingerprint)
        check_same_settings(
            peers,
            {**settings, "--devices": str(num_wanted), "--overlap": str(has_twins)},
        )
        scheme = replace(scheme, hardware=share_links(peers, scheme.hardware))
        if not regime.is_on_host:
            placement.share_gpus(peers, num_wanted // num_processes)

    # JAX's devices cannot be changed once an array exists, so they are set up before
    # the model is built.
    prepare_devices = functools.partial(
        devices.prepare_devices,
        num_wanted if engine == "mesh" else 1,
        precision=scheme.train.precision,
        force_virtual=force_virtual,
        num_processes=num_processes,
        on_cpu=regime.is_on_host,
        may_be_fewer=num_devices is None and not has_twins,
    )
    try:
        found = prepare_devices(with_twins=has_twins)
    except SetupError:
        if overlap or not has_twins:
            raise
        # Overlap needs a *twin* of each device, a second virtual device on which
        # collectives run beside the steps. The user's XLA_FLAGS may allow too few
        # devices for that. The user has not asked for overlap here, so the run does
        # without it.
        has_twins = False
        found = prepare_devices()
    lacks_devices = engine == "mesh" and len(found) < num_wanted
    num_used = (
        count_used_devices(mesh_size, len(found)) if lacks_devices else num_wanted
    )

    with wrap_value_errors():
        inputs = loading.collect_inputs(scheme, data, options.rules)
        if regime.has_gradients:
            session = _open_gradients(
                scheme, data, template, parts, peers, options, cuts_blocks=cuts_blocks
            )
        elif parts.with_plugins(scheme) != NO_USER_PARTS:
            raise InvalidSchemeError(
                f"`{term_name(scheme.model)}` is fitted from summary statistics, and "
                "takes no model, loss, optimizer or metrics from Python: omit them"
            )
        else:
            session = methods.open_sums(scheme, data, peers, options, policies)
        inputs |= session.inputs
        inputs |= loading.describe_start(scheme, options, inputs.get("tokenizer"))
        session = replace(
            session,
            peers=peers,
            engine=engine,
            has_twins=has_twins,
            inputs=inputs,
            counts_epochs=counts_epochs,
            epoch_examples=data.num_examples if is_in_epochs else None,
            root=root,
            place=place,
            hazards=(*session.hazards, *log.found),
            folded_onto=num_used if num_used < mesh_size else None,
        )
        if lacks_devices:
            note(_describe_shortage(session, found[:num_used]))
        if num_processes > 1:
            pretrained.compare_pretrained(session, note)
            _check_same_code(session)
        if overlap and not (has_twins and can_overlap(session.plan)):
            raise InvalidSchemeError(_NO_OVERLAP_MESSAGE)
        return session


def _describe_shortage(session: Session, used: Sequence[jax.Device]) -> str:
    """Says that a machine has too few devices, and what the folded mesh needs."""
    mesh = make_mesh((len(used),), ("device",), used)
    text = describe_folded_program(
        session.plan, session.task, session.step_shapes, mesh
    )
    return f"JAX has too few {used[0].platform.upper()} devices, so {text}"


def open_joined_session(hosted: HostedPipeline, root: Path, **options: Any) -> Session:
    """Returns the session of the model that the stages divide, without its pipeline.

    `options` are those of `open_session`.
    """
    scheme = hosted.join_stages()
    session = open_session(scheme, root, engine=None, cuts_blocks=True, **options)
    # The joined scheme has no pipeline, and so lacks the codec between the stages.
    with wrap_value_errors():
        check_own_codecs(hosted.scheme)
    return replace(session, hosted_code=list_codec_code(hosted.scheme))


def _open_gradients(
    scheme: Scheme,
    data: Dataset,
    template: Template,
    parts: UserParts,
    peers: Peers,
    options: ReadOptions,
    *,
    cuts_blocks: bool,
) -> Session:
    """Returns the session of a model that learns by gradients.

    If the scheme distills an ensemble into one model, the student, the result also
    holds a session for training the student.
    """
    student = None
    if scheme.distill is not None:
        _check_distillation(parts.with_plugins(scheme))
        student_scheme = student_of(scheme)
        student = Session(student_scheme, data, make_task(student_scheme, data), peers)
    # A process that holds only its own site's data cannot read a whole batch, so its
    # task is built from the shapes alone.
    has_all_data = not isinstance(data, SiteDataset) or data.has_all_sites
    read_batch = (lambda: data.batch_at(0)) if has_all_data else None
    shapes = data.example_shapes()
    has_own_data = FORMS in data.fingerprint.preprocessing
    examples = models.Examples(data, shapes, read_batch, template)
    task, parts, files, describe_weights, model_inputs, hazards = models.build_task(
        scheme, parts, examples, options, has_own_data, cuts_blocks=cuts_blocks
    )
    inputs = {CALL: describe_call(parts.loss, template, shapes)} if has_own_data else {}
    description = parts.describe(task)
    if description and peers.num_processes > 1:
        check_same_settings(peers, {**description, **describe_weights()})
    return Session(
        scheme,
        data,
        task,
        student=student,
        user_parts=description,
        inputs={**inputs, **model_inputs},
        has_user_metrics=bool(parts.metrics),
        method=methods.choose_gradients(scheme),
        model_files=files,
        parts=parts,
        hazards=hazards,
    )


def _check_same_code(session: Session) -> None:
    """Raises `SetupError` in all processes if their copies of own code differ."""
    if not session.code_digests:
        return
    first, *others = session.peers.all_gather(session.code_digests)
    for rank, digests in enumerate(others, start=1):
        likeness, parts = compare_code(first, digests)
        if likeness == Likeness.DIFFERENT:
            raise SetupError(
                f"processes 0 and {rank} differ in {parts}: give all hosts the same "
                "code, including the modules that it imports"
            )


def _check_distillation(parts: UserParts) -> None:
    if parts.model is not None:
        raise InvalidSchemeError(
            "`distill` supports only built-in models; support for others is not built "
            "yet: remove it, or use one of them"
        )
    if parts.loss or parts.metrics:
        raise InvalidSchemeError(
            "`distill` supports only the scheme's loss and metrics; support for others "
            "is not built yet: remove it, or use those"
        )
