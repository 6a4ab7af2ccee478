"""Fits a fine-tuning into GPU memory: splits the model, and quantizes if need be.

The sites are always the stages of one pipeline, since replicas would each need the
conversations. If no cut fits, the frozen weights are rounded to four bits, and then
the rows are halved while they keep the answers. `plan` only offers such changes, but a
new scheme has no settings of the user's to keep. For the same reason, the machines may
change places.
"""

from dataclasses import dataclass, replace

from diamond.compiler.backend.collector import pause_collector
from diamond.compiler.cost.machine import Machine
from diamond.compiler.cost.memory import count_peak_bytes, subtract_margin
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Rotated, Scheme
from diamond.dsl.vocabulary.queries.site_hardware import list_devices
from diamond.runtime.assembly.estimates.calibration import find_machine
from diamond.runtime.assembly.estimates.whole_run import WholeRun
from diamond.runtime.base.system.notes import NoteFn
from diamond.runtime.cli.fine_tuning.job import Job
from diamond.runtime.cli.fine_tuning.length import ACCEPT_OPTION, choose_length
from diamond.runtime.cli.fine_tuning.model import WEIGHT_BYTES
from diamond.runtime.cli.fine_tuning.site_machines import (
    CPU,
    choose_precision,
    format_machines,
    order_machines,
)
from diamond.runtime.core.data.dataset import no_log
from diamond.runtime.extensions.external_models.chats.overflow import ShortRowsError
from diamond.runtime.failures import InvalidSchemeError
from diamond.runtime.gpus import count_usable_bytes
from diamond.runtime.tools.autoconfig import pipelines
from diamond.runtime.tools.autoconfig.candidates import Candidate, Pricer, Rejection
from diamond.runtime.tools.autoconfig.goals import Goal
from diamond.runtime.tools.autoconfig.search import Search

SHORTEST_ROW = 256  # Rows are not halved below this.
_STRATEGY = "parallelism.site"
# Until a model is imported, its weights may take this share of the cards' memory.
_GUESSED_SHARE = 0.5
# The first guess has the fewest bits if an upload has fewer bits a second than this.
_THIN_UPLOAD = 100e6
_WAYS_OUT = "add a --site, or choose a smaller model"


@dataclass(frozen=True)
class Estimate:
    """The planner's choice, its whole run, and that run's time with direct routes."""

    candidate: Candidate
    whole: WholeRun
    direct_seconds: float


@dataclass(frozen=True)
class Fit:
    """A job that suits its cards.

    Attributes:
        job: The job, with any changes.
        usable: The bytes that each site may use.
        estimate: Its costs, which are unknown until its model is imported.
        order: For each of the job's machines, its index among those that were given.
    """

    job: Job
    usable: list[int]
    estimate: Estimate | None
    order: list[int]


def count_weight_bytes(job: Job) -> float:
    """Returns the least memory that the frozen weights take on all cards together."""
    held = "nf4" if job.quantizes else job.model.format
    return job.model.num_parameters * WEIGHT_BYTES[held]


def fit_job(job: Job, note: NoteFn) -> Fit:
    """Returns a job with its pipeline, or raises `InvalidSchemeError` if none fits."""
    codec = _guess_codec(job)
    order = order_machines(job.machines, codec)
    job = replace(
        job, machines=tuple(job.machines[index] for index in order), codec=codec
    )
    machine, usable = _look_up_cards(job, note)
    # Arithmetic spares the traces of what cannot fit.
    safe = sum(subtract_margin(size, machine.platform) for size in usable)
    room = _GUESSED_SHARE * sum(usable) if job.model.needs_import else safe
    if count_weight_bytes(job) > room:
        job = replace(job, quantizes=job.model.may_quantize)
    if count_weight_bytes(job) > sum(usable):
        raise InvalidSchemeError(
            f"the model does not fit: even in four bits, its weights take "
            f"{format_bytes(count_weight_bytes(job))}, and the sites offer "
            f"{format_bytes(sum(usable))} in all: {_WAYS_OUT}"
        )
    if job.model.needs_import:
        job = replace(job, pipeline=_guess_pipeline(job))
        return Fit(job, usable, estimate=None, order=order)
    while True:
        weights = " and weights in four bits" if job.quantizes else ""
        note(f"trying sequences of {job.length.context:,} tokens{weights}")
        search, best = _plan(job, machine)
        if search.fits(best):
            job = _adopt_pipeline(job, best)
            # The coordinator's share of its machine's link depends on the chosen bits.
            scheme = replace(best.scheme, hardware=_load_machines(job).hardware)
            estimate = _estimate(search.pricer, best._replace(scheme=scheme))
            return Fit(job, usable, estimate=estimate, order=order)
        job = _shrink(job, best, search.pricer)


def _adopt_pipeline(job: Job, best: Candidate) -> Job:
    codec = best.hosted.pipeline.compression if best.hosted else None
    return replace(
        job,
        pipeline=best.values.get(_STRATEGY, ""),
        codec=codec if isinstance(codec, Rotated) else None,
    )


def _load_machines(job: Job) -> Scheme:
    """Returns a scheme with nothing but the hardware and the precision of a job."""
    blocks = format_machines(
        job.machines, "zero", first_machine_serves=True, codec=job.codec
    )
    train = f"train {{ precision = {choose_precision(job.machines)} }}"
    scheme, _ = load_text(f"{train}\n{blocks}")
    return scheme


def _look_up_cards(job: Job, note: NoteFn) -> tuple[Machine, list[int]]:
    """Returns the speeds for the planner, and the memory of each site."""
    scheme = _load_machines(job)
    machine = find_machine(scheme, note)
    assert machine is not None
    usable = [count_usable_bytes(device) for device in list_devices(scheme)]
    return machine, usable or [machine.memory] * job.num_sites


def _guess_pipeline(job: Job) -> str:
    """Returns the pipeline that needs the least memory, with the job's codec."""
    return pipelines.write(job.length.batch, pipelines.format_codec(job.codec))


def _guess_codec(job: Job) -> Rotated:
    """Returns a codec for the links, before the time of computing is known."""
    is_thin = len(job.machines) > 1 and any(
        x.rates.up < _THIN_UPLOAD and CPU not in x.cards for x in job.machines
    )
    if is_thin:
        return pipelines.make_leanest(job.num_sites, is_tuning=True)
    return Rotated(bits=8)


@pause_collector()
def _plan(job: Job, machine: Machine) -> tuple[Search, Candidate]:
    """Returns a search and its best candidate, which is the smallest if none fits."""
    has_stages = job.num_sites > 1
    goal = Goal(engine="actors" if has_stages else "mesh")
    pricer = Pricer(job.render(), (), job.file.parent, machine, goal.engine)
    search = Search([], pricer, goal)
    best = pricer.price({_STRATEGY: _guess_pipeline(job)} if has_stages else {})
    if isinstance(best, Rejection):
        raise InvalidSchemeError(f"these sites cannot tune this model: {best.reason}")
    if has_stages:
        return search, search.tune_pipeline(best, "site")
    return search, best if best.counts_coding else pricer.count_coding(best)


def _shrink(job: Job, closest: Candidate, pricer: Pricer) -> Job:
    """Returns a job that needs less memory, or raises `InvalidSchemeError`."""
    if job.model.may_quantize and not job.quantizes:
        return replace(job, quantizes=True)
    states = [x.state_bytes for x in closest.stages] or [count_peak_bytes(closest.plan)]
    may_fit = sum(states) < job.num_sites * pricer.count_mean_usable_bytes(closest)
    context = job.length.context // 2
    ways = _WAYS_OUT
    if may_fit and context >= SHORTEST_ROW:
        try:
            length = choose_length(job.chats, job.model, context, job.num_sites, no_log)
        except ShortRowsError as error:
            ways = (
                f"{error.overflow.describe()}, so shorten the conversations, accept "
                f"the loss with {ACCEPT_OPTION}, {ways}"
            )
        else:
            if not job.model.has_fixed_context:
                return replace(job, length=length)
            ways = f"import it with `--length {context}`, {ways}"
    raise InvalidSchemeError(
        "the model does not fit: even in four bits, the fullest site needs "
        f"{format_bytes(closest.memory)} for sequences of {job.length.context:,} "
        "tokens, and can safely use "
        f"{format_bytes(pricer.count_usable_bytes(closest))} of its "
        f"{format_bytes(pricer.count_device_bytes(closest))}: {ways}"
    )


def _estimate(pricer: Pricer, best: Candidate) -> Estimate:
    def price(*, is_direct: bool) -> WholeRun:
        # The scheme counts epochs, and so takes no further steps for its codec.
        candidate = best._replace(is_direct=is_direct, penalty=None)
        return pricer.estimate(candidate).runs[0]

    return Estimate(best, price(is_direct=False), price(is_direct=True).run.seconds)
