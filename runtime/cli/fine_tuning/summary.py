"""Reports the memory and time that a fine-tuning needs, and the commands to run it.

`describe_fit` words the estimates of `fit.py`. A model that is yet to be imported has
none, and gets only the size of its weights. `list_next_steps` writes the commands.
"""

import itertools
from collections.abc import Iterator
from pathlib import Path

from diamond.compiler.cost.memory import fits_barely
from diamond.compiler.plan.transports import FRAME_RATIO
from diamond.dsl.diagnostics.wording import format_bytes, format_count, format_seconds
from diamond.dsl.vocabulary import Rotated
from diamond.runtime.base.system.extras import format_extra_command
from diamond.runtime.base.system.libraries import find_version
from diamond.runtime.base.targets import BARELY
from diamond.runtime.cli.fine_tuning.fit import Estimate, Fit, count_weight_bytes
from diamond.runtime.cli.fine_tuning.job import Job
from diamond.runtime.cli.fine_tuning.names import quote_path
from diamond.runtime.cli.fine_tuning.site_machines import CPU, SiteMachine, list_cards
from diamond.runtime.cli.own_site import name_site_directory
from diamond.runtime.extensions.external_models.pretrained.shards import find_hub_shards
from diamond.runtime.tools.autoconfig.candidates import Candidate

_NOTABLE_SHARE = 0.9  # Direct routes are named if they need at most this of the time.
_NOTABLE_END = 0.1  # The final transfer is named if it takes this share of the time.


def describe_fit(fit: Fit, wanted_context: int) -> str:
    """Returns the summary of a job whose data asked for rows of `wanted_context`."""
    job = fit.job
    length = job.length
    title = job.model.hub.label if job.model.hub else str(job.model.path)
    lines = [
        f"{format_count(length.epochs, 'epoch')}: {format_count(length.steps, 'step')} "
        f"of {format_count(length.batch, 'row')} with {length.context:,} tokens",
        *_iter_changes(job, wanted_context),
        *_iter_moves(fit),
    ]
    if fit.estimate:
        lines += _iter_sites(fit, fit.estimate)
        lines += _iter_times(job, fit.estimate)
    else:
        lines += [
            f"the weights take about {format_bytes(count_weight_bytes(job))} of the "
            f"{format_bytes(sum(fit.usable))} that the sites offer",
            _describe_import(job),
            "the rest of the memory and the time are known only after the import: see "
            f"`diamondc explain {quote_path(job.file)}` then",
        ]
    chats = format_count(len(job.chats.lengths), "conversation")
    return "\n  ".join([f"{title}, with {chats}", *lines])


def _describe_import(job: Job) -> str:
    num_bytes = job.model.import_bytes
    start = f"reads {format_bytes(num_bytes)}"
    if job.model.hub:
        duration = format_seconds(_time_transfer(num_bytes, job.machines[0].rates.down))
        start = f"downloads {format_bytes(num_bytes)} in {duration}"
    return f"the import {start}, and computes for many minutes if the model is large"


def _time_transfer(num_bytes: float, bits_per_second: float) -> float:
    return 8 * FRAME_RATIO * num_bytes / bits_per_second


def _iter_changes(job: Job, wanted_context: int) -> Iterator[str]:
    if job.quantizes:
        yield "to fit, the frozen weights have four bits (nf4), which raises the loss"
    if job.length.context < wanted_context:
        yield (
            f"to fit, the rows were shortened from {wanted_context:,} tokens, and "
            "longer conversations continue in further rows"
        )
    if overflow := job.length.overflow:
        yield overflow.describe()
    if fields := job.chats.fields:
        yield f"the conversations are read from the fields {list(fields)!r}"
    if adapters := job.adapters:
        yield f"the adapters start from `{adapters.folder}`, with rank {adapters.rank}"
    if job.chats.template == "plain":
        yield "the model has no chat template, and learns `template = plain`"
    elif job.chats.template:
        yield f"the adapters keep their chat template, `{job.chats.template}`"
    if job.chats.drops_invalid:
        yield "the invalid conversations named above are left out (`invalid = drop`)"


def _iter_moves(fit: Fit) -> Iterator[str]:
    """Yields which machine gets which invitation, unless `--site` has that order."""
    if fit.order == sorted(fit.order):
        return
    yield "a stage in the middle sends both ways, so the machines have changed places:"
    sites = itertools.count()
    for given, machine in zip(fit.order, fit.job.machines, strict=True):
        upload = f"{machine.rates.up / 1e6:g} Mbit/s up"
        for card in machine.cards:
            yield (
                f"  site {next(sites)} is the {card.partition('(')[0]} with {upload}, "
                f"from --site number {given}, counted from 0"
            )


def _describe_bits(codec: Rotated) -> str:
    def format_range(bits: float | tuple[float, ...]) -> str:
        values = bits if isinstance(bits, tuple) else (bits,)
        return " to ".join(f"{x:g}" for x in sorted({min(values), max(values)}))

    text = f"for the links' sake, activations travel in {format_range(codec.bits)} bits"
    if codec.gradient_bits:
        text += f", and gradients in {format_range(codec.gradient_bits)}"
    if codec.predict:
        text += (
            ", which raises the loss slightly; `compression = rotated(bits = 8)` is "
            "nearly exact, but slower (docs/guides/stages.md)"
        )
    return text


def _iter_sites(fit: Fit, estimate: Estimate) -> Iterator[str]:
    stages = estimate.candidate.stages
    for site, card in enumerate(list_cards(fit.job.machines)):
        needed = stages[site].peak_bytes if stages else estimate.candidate.memory
        usable = fit.usable[site]
        line = f"site {site} fits on {card.partition('(')[0]}: "
        if stages:
            line += f"{format_count(len(stages[site].part.blocks), 'block')} in "
        line += f"{format_bytes(needed)} of {format_bytes(usable)}"
        platform = "cpu" if card == CPU else "gpu"
        is_close = fits_barely(needed, usable, platform, is_compiled=False)
        yield line + BARELY if is_close else line


def _iter_times(job: Job, estimate: Estimate) -> Iterator[str]:
    whole = estimate.whole
    if job.codec:
        yield _describe_bits(job.codec)
    yield f"training takes about {format_seconds(whole.run.seconds)}"
    is_faster = estimate.direct_seconds < _NOTABLE_SHARE * whole.run.seconds
    if is_faster and len(job.machines) > 1:
        direct = format_seconds(estimate.direct_seconds)
        yield f"  or {direct} if the sites reach each other, with `join --listen`"
    if (end := whole.parts.get("end", 0.0)) > _NOTABLE_END * whole.run.seconds:
        yield f"  of which collecting the final model takes {format_seconds(end)}"
    if whole.has_late_copy:
        yield (
            "no copy of the stages reaches the coordinator before the last step, so a "
            "site's lost disk would end the run"
        )
    if sizes := _count_downloads(job, estimate.candidate):
        pairs = zip(sizes, job.machines, strict=True)
        seconds = max(_time_transfer(size, x.rates.down) for size, x in pairs)
        yield (
            f"before that, a machine downloads up to {format_bytes(max(sizes))} of "
            f"weights, in {format_seconds(seconds)}"
        )
        if job.model.format is None and (job.quantizes or seconds > whole.run.seconds):
            yield (
                "  a repository of this model in bitsandbytes' NF4, often named "
                "*-bnb-4bit, has about a third of those bytes, and works as --model"
            )
    elif len(job.machines) > 1:
        size = format_bytes(whole.start_bytes)
        yield f"a site needs a copy of its stage's weights, up to about {size}"
        if job.model.is_imported:
            seconds = _time_transfer(whole.start_bytes, job.machines[0].rates.up)
            yield (
                f"  each takes {format_seconds(seconds)} of your upload, unless "
                '`model` has `source = "OWNER/MODEL@COMMIT"`'
            )
    basis = ", for CPUs like this one" if CPU in list_cards(job.machines) else ""
    yield f"these are estimates{basis}, without loading and compiling"


def _count_downloads(job: Job, candidate: Candidate) -> list[int]:
    """Returns the bytes of the whole files that each machine downloads, if any."""
    if not (shards := find_hub_shards(candidate.scheme, job.file.parent)):
        return []
    parts = (stage.part.paths for stage in candidate.stages)
    return [
        shards.count_bytes(list(itertools.islice(parts, len(machine.cards))))
        for machine in job.machines
    ]


def list_next_steps(job: Job) -> list[str]:
    """Returns the commands that start a job, with comments for the shell."""
    lines = []
    if job.model.needs_import:
        if not find_version("transformers"):
            lines.append(format_extra_command("import"))
        source = job.model.hub or quote_path(job.model.path)
        target = quote_path(job.file.parent / job.model.folder)
        length = job.length.context
        lines.append(f"diamondc import {source} --to {target} --length {length}")
    if job.num_sites == 1:
        return [*lines, f"diamondc run {quote_path(job.file)}"]
    if not find_version("grpcio"):
        lines.append(format_extra_command("sites"))
    host = "0.0.0.0" if len(job.machines) > 1 else "127.0.0.1"
    serve = f"diamondc serve {quote_path(job.file)} --listen {host}:8443 --site 0"
    lines.append(_select_card(job.machines[0], 0) + serve)
    if len(job.machines) > 1:
        lines.append(
            "# Behind a router, add --address HOST:8443 as the others dial it."
        )
    return [*lines, *_iter_shared_joins(job)]


def _iter_shared_joins(job: Job) -> Iterator[str]:
    """Yields the `join` of each site that shares its machine with another."""
    places = [
        (machine, card)
        for machine in job.machines
        for card in range(len(machine.cards))
    ]
    for site, (machine, card) in enumerate(places):
        if site and len(machine.cards) > 1:
            yield f"# Site {site} shares its machine, and so joins with:"
            run = Path("runs", job.file.stem)
            if machine is job.machines[0] and len(job.machines) > 1:
                # Many routers do not let a home dial its own public address.
                yield f"diamondc invite {run} --site {site} --address 127.0.0.1:8443"
            join = f"diamondc join INVITATION --out {name_site_directory(run, site)}"
            yield _select_card(machine, card) + join


def _select_card(machine: SiteMachine, card: int) -> str:
    """Returns the variables that give a command one card, as `nvidia-smi` counts."""
    if len(machine.cards) == 1 or CPU in machine.cards:
        return ""
    # A site that dials its own machine would otherwise expect to share its card.
    return (
        "XLA_PYTHON_CLIENT_PREALLOCATE=true "
        f"CUDA_DEVICE_ORDER=PCI_BUS_ID CUDA_VISIBLE_DEVICES={card} "
    )
