r"""Which published models fit gaming cards, by their stages at real width and depth.

Nothing is run. It needs PyTorch and the GPU compiler, but no GPU and no weights:

    JAX_PLATFORMS=cpu PYTHONPATH=.venv/compilers:.venv/torch \
        python -m benchmarks.large_models.what_fits FOLDER

The imports stay in FOLDER, and take little disk space. Each stage's memory is added to
`what_fits.json`, from which `pytest tests/docs/test_families_table.py --update-golden`
renews the manual. A stage that is compiled there is not compiled again.

Only a stage's backward pass is compiled, since it needs the most. Its other programs
count as `explain` estimates them.
"""

import argparse
import json
import tempfile
from collections.abc import Container, Iterator
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import jax

import diamond
from benchmarks.large_models import buffers, hollow, small_cards
from diamond.compiler.actors.stages.cut import cut_model
from diamond.compiler.actors.stages.estimates import StageEstimator
from diamond.compiler.actors.stages.program import plan_stage
from diamond.compiler.backend.collector import pause_collector
from diamond.compiler.cost.memory import fits_barely
from diamond.compiler.program.estimation.estimates import describe_device
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.runtime.assembly.session import open_joined_session
from diamond.runtime.base.targets import describe_devices
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.gpus import count_usable_bytes

RESULTS = Path(__file__).with_suffix(".json")
CARDS = {12: "rtx4070", 16: "rtx4080", 24: "rtx4090"}  # The keys are their GB.
BUILT_IN = {"Qwen3-32B": "32B", "Qwen3-30B-A3B": "30B-A3B"}
# The model is cut for the smallest card, so that one cut serves all three.
SCHEME = """
train {{
  adapt = lora(rank = 16, base = nf4); optimizer = adamw(lr = 2e-4)
  precision = bf16; remat = block; {pretrained}
}}
mesh {{ site = {sites} }}
parallelism {{ pipeline(microbatches = 24, compression = rotated(bits = 4)) over site }}
hardware {{ device = {card} }}
"""
IMPORTED = """
model imported { folder = "base" }
data chats { files = "chats.jsonl"; batch = 24 }
"""


class Job(NamedTuple):
    """A row of the table: a model, the tokens of its rows, and the number of cards."""

    model: str
    tokens: int
    sites: int

    @property
    def name(self) -> str:
        """The name of its folder, and its key in the results."""
        return f"{self.model}-{self.tokens}-{self.sites}".replace(" ", "-")


JOBS = (
    Job("Phi-4 mini", 2048, 2),
    Job("Ministral 3 14B", 2048, 2),
    Job("gpt-oss-20b", 2048, 3),
    Job("Qwen3.5-27B", 2048, 3),
    Job("Qwen3.5-27B", 8192, 3),
    Job("Gemma 3 27B", 2048, 3),
    Job("Gemma 4 31B", 2048, 3),
    Job("OLMo 3 32B", 2048, 3),
    Job("Qwen3-30B-A3B", 2048, 3),
    Job("Qwen3-32B", 2048, 3),
)


class Stage(NamedTuple):
    """A stage's blocks, and its peak in bytes by `explain` and perhaps by XLA."""

    blocks: int
    estimated: int
    compiled: int | None = None

    @property
    def peak(self) -> int:
        """The better of the two figures."""
        return self.compiled or self.estimated


def read_results() -> dict[str, list[Stage]]:
    """Returns the stored stages of each job, by its name."""
    stored = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    return {name: [Stage(**x) for x in stages] for name, stages in stored.items()}


def _write_results(results: dict[str, list[Stage]]) -> None:
    stored = {name: [x._asdict() for x in stages] for name, stages in results.items()}
    RESULTS.write_text(json.dumps(stored, indent=1, sort_keys=True) + "\n")


def write_project(job: Job, root: Path) -> Path:
    """Writes a job's model unless `root` has it, and returns the path of its scheme."""
    if job.model in BUILT_IN:
        (root / "base").mkdir(parents=True, exist_ok=True)
        config = small_cards.make_config(BUILT_IN[job.model])
        (root / "base/config.json").write_text(json.dumps(config))
        text = f"model transformer {{ context = {job.tokens} }}\n"
        text += "data text { batch = 24 }"
        pretrained = 'pretrained = "base"'
    else:
        if not (root / "chats.jsonl").exists():
            hollow.import_hollow(root, hollow.CONFIGS[job.model], job.tokens)
        text = IMPORTED
        pretrained = ""
    text += SCHEME.format(pretrained=pretrained, sites=job.sites, card=CARDS[12])
    (root / "cards.diamond").write_text(text)
    return root / "cards.diamond"


def iter_stages(path: Path, compiled: Container[int]) -> Iterator[Stage]:
    """Estimates all stages of a scheme, and compiles those with the given indices."""
    scheme = diamond.load(path)
    data = None
    if scheme.train.pretrained:  # With a separator, the rows hold packed documents.
        data = replace(diamond.open_data(scheme, root=path.parent), separator=0)
    hosted = find_hosted_pipeline(scheme)
    session = open_joined_session(
        hosted, path.parent, reading=ReadOptions(lacks_weights=True), user_data=data
    )
    hosted = hosted._replace(scheme=hosted.split_stages(session.scheme))
    task = session.task
    shapes = session.step_shapes
    estimator = StageEstimator(
        task,
        shapes,
        describe_device(buffers.CARD),
        devices=describe_devices(buffers.CARD, 1),
    )
    for index, part in enumerate(cut_model(hosted, task, shapes)):
        _, own, plan = plan_stage(hosted, task, shapes, part)
        tracer = estimator._make_tracer(hosted, part, own, plan)
        estimate = tracer.estimate(
            is_on_cpu=False, counts_coding=False, counts_memory=True
        )
        stage = Stage(len(part.blocks), estimate.peak_bytes)
        if index in compiled:
            function, arguments = tracer._passes["backward"]
            traced = jax.jit(function, donate_argnums=0).trace(*arguments)
            with tempfile.TemporaryDirectory() as folder:
                mesh = tracer._context.mesh
                size = buffers.count_assigned_bytes(traced, mesh, Path(folder, "xla"))
            estimate.temporaries["backward"] = size + tracer._held_bytes
            stage = stage._replace(compiled=estimate.peak_bytes)
        yield stage


def _judge(stages: list[Stage], card: str) -> str:
    """Says whether all stages fit cards of one size, by the rules of `explain`."""
    usable = count_usable_bytes(card)
    if any(stage.peak > usable for stage in stages):
        return "no"
    is_tight = any(fits_barely(x.peak, usable, "gpu", bool(x.compiled)) for x in stages)
    return "barely" if is_tight else "yes"


def format_table(results: dict[str, list[Stage]]) -> str:
    """Returns the manual's table, which has the jobs that are compiled whole."""
    header = ["model", "tokens", "GPUs", *(f"of {size} GB" for size in CARDS)]
    header += ["blocks", "GiB, compiled", "GiB, estimated"]
    rows = [header, ["---"] * len(header)]
    for job in (job for job in JOBS if job.name in results):
        stages = results[job.name]
        if not all(stage.compiled for stage in stages):
            continue
        row = [job.model, f"{job.tokens:,}", str(job.sites)]
        row += [_judge(stages, card) for card in CARDS.values()]
        blocks, estimated, compiled = zip(*stages, strict=True)
        row.append(", ".join(map(str, blocks)))
        for sizes in (compiled, estimated):
            row.append(", ".join(f"{x / 2**30:.1f}" for x in sizes))
        rows.append(row)
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


@pause_collector()
def measure_job(job: Job, folder: Path, wanted: list[int]) -> None:
    """Renews a job's estimates, and compiles the wanted stages that are not stored."""
    stored = enumerate(read_results().get(job.name, []))
    known = {index: stage for index, stage in stored if stage.compiled}
    path = write_project(job, folder / job.name)
    stages = []
    for index, stage in enumerate(iter_stages(path, wanted - known.keys())):
        if index in known and known[index].blocks == stage.blocks:
            stage = stage._replace(compiled=known[index].compiled)
        print(job.name, stage, flush=True)
        stages.append(stage)
    _write_results(read_results() | {job.name: stages})


def main() -> None:
    """Measures the chosen jobs, and prints the table."""
    jobs = {job.name: job for job in JOBS}
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("folder", type=Path)
    parser.add_argument("--jobs", nargs="*", choices=jobs, default=[*jobs])
    parser.add_argument(
        "--compile",
        nargs="*",
        type=int,
        default=[0, 1, 2],
        help="the stages to compile",
    )
    arguments = parser.parse_args()
    for name in arguments.jobs:
        measure_job(jobs[name], arguments.folder, arguments.compile)
    print(format_table(read_results()))


if __name__ == "__main__":
    main()
