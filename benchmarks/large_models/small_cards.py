r"""The memory and the time of LoRA on a base in few bits, on cards of 24 GB.

Nothing is run. It needs the GPU compiler (`make compilers`), but no GPU and no weights:

    JAX_PLATFORMS=cpu PYTHONPATH=.venv/compilers \
        python -m benchmarks.large_models.small_cards 70B --stages 3

Each card gets a line of JSON. It has the GiB of each program with all that lies beside
it, by XLA's compiler and by the estimate of `explain`. Its seconds are those of one
microbatch of packed rows, as `roofline.py` prices the kernels. With `--widening`, the
scheme is also compiled with its base in bf16, to find the time that widening adds.
"""

import argparse
import json
import tempfile
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import diamond
from benchmarks.large_models.roofline import Schedule
from diamond.compiler.actors.stages import estimates
from diamond.compiler.kernels.compiling import compile_traced
from diamond.compiler.plan.plan import list_step_variants
from diamond.compiler.program.estimation.estimates import (
    add_activation_memory,
    describe_device,
)
from diamond.compiler.program.peak_memory import (
    Peaks,
    count_state_bytes,
    estimate_peaks,
)
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline, find_hosted_pipeline
from diamond.runtime.assembly.estimates.stages import report_stages
from diamond.runtime.assembly.estimates.step import find_held_out
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base import targets
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.gpus import count_usable_bytes
from diamond.runtime.tools.autoconfig.pipelines import format_codec, make_leanest

SIZES = "num_hidden_layers", "hidden_size", "intermediate_size", "num_attention_heads"
COMMON = {"num_key_value_heads": 8, "head_dim": 128, "max_position_embeddings": 32_768}
LLAMA = COMMON | {"model_type": "llama", "vocab_size": 128_256}
QWEN = COMMON | {"model_type": "qwen3", "vocab_size": 151_936}
MIXTURE = QWEN | {"model_type": "qwen3_moe", "num_key_value_heads": 4}
MIXTURE |= {"num_experts": 128, "num_experts_per_tok": 8, "moe_intermediate_size": 768}
# The models have the shapes of Llama 3 and Qwen3: a family's settings, and the `SIZES`.
MODELS = {
    "8B": (LLAMA, (32, 4096, 14_336, 32)),
    "14B": (QWEN, (40, 5120, 17_408, 40)),
    "32B": (QWEN, (64, 5120, 25_600, 64)),
    "70B": (LLAMA, (80, 8192, 28_672, 64)),
    "30B-A3B": (MIXTURE, (48, 2048, 6144, 32)),
}
SCHEME = """
model transformer { context = 2048 }
train {
  pretrained = "base"; adapt = lora(rank = 16, base = nf4); optimizer = adamw(lr = 1e-4)
  precision = bf16; remat = block; clip = 1.0
}
hardware { device = rtx4090 }
"""
ONE_CARD = "data text { batch = 1 }"
STAGES = """
data text {{ batch = 16 }}
mesh {{ site = {num_stages} }}
parallelism {{ pipeline(microbatches = 16, compression = {codec}) over site }}
"""


class Card(NamedTuple):
    """The bytes of a card's programs, and the optimized HLO of its passes."""

    blocks: int
    estimated: Peaks
    compiled: Peaks
    passes: list[str]

    def estimate_seconds(self, device: str) -> float:
        """Returns the time for which the card computes on one microbatch."""
        return sum(Schedule(text, device).estimate_seconds() for text in self.passes)


def make_config(model: str, layers: int | None = None) -> dict[str, Any]:
    """Returns the `config.json` of one of `MODELS`."""
    family, (all_layers, *sizes) = MODELS[model]
    return family | dict(zip(SIZES, [layers or all_layers, *sizes], strict=True))


def write_stages(num_stages: int) -> str:
    """Returns the rest of `SCHEME` for a pipeline with the planner's fewest bits."""
    codec = format_codec(make_leanest(num_stages, is_tuning=True))
    return STAGES.format(num_stages=num_stages, codec=codec)


def compile_whole(scheme: diamond.Scheme, root: Path, **options: Any) -> Card:
    """Compiles a scheme without stages."""
    session = open_session(scheme, root, engine=None, **options)
    task, shapes = session.task, session.step_shapes
    device = describe_device(scheme.accelerator)
    plan = add_activation_memory(
        session.plan, task, shapes, is_on_cpu=False, device=device
    )
    program = targets.compile_for_target(session.scheme, task, shapes)
    [due] = list_step_variants(plan)
    return Card(
        session.scheme.model.layers,
        estimate_peaks(plan, task, shapes, find_held_out(session), device),
        targets.count_compiled_peaks(program, find_held_out(session)),
        [program.executables.compile_step(due).as_text()],
    )


def list_peaks(stage: estimates.StageEstimate) -> Peaks:
    """Returns the bytes of each program of a stage that has no replicas."""
    resident = count_state_bytes(stage.plan) + stage.sums
    peaks = {name: resident + size for name, size in stage.temporaries.items()}
    return peaks | ({"start": stage.start} if stage.start else {})


def compile_stages(hosted: HostedPipeline, root: Path, **options: Any) -> list[Card]:
    """Compiles each stage, as `explain --certify` does."""
    cards, texts = [], []
    compile_stage = estimates._StageTracer.compile

    def keep_text(traced: Any, mesh: Any) -> Any:
        compiled = compile_traced(traced, mesh)
        if traced.fun_name in ("forward", "backward"):
            texts.append(compiled.as_text())
        return compiled

    def keep_card(tracer: Any, estimate: estimates.StageEstimate) -> Any:
        stage = compile_stage(tracer, estimate)
        peaks = list_peaks(estimate), list_peaks(stage)
        cards.append(Card(len(stage.part.blocks), *peaks, texts.copy()))
        texts.clear()
        return stage

    # The report keeps neither the programs nor the estimates that their sizes replace.
    with (
        mock.patch.object(estimates, "compile_traced", keep_text),
        mock.patch.object(estimates._StageTracer, "compile", keep_card),
    ):
        report_stages(hosted, root, None, compiles=True, **options)
    return cards


def compile_cards(
    model: str, layers: int | None, num_stages: int, overrides: Sequence[str]
) -> list[Card]:
    """Compiles one of `MODELS`, with fewer `layers` if those are given."""
    layout = write_stages(num_stages) if num_stages > 1 else ONE_CARD
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder)
        (root / "base").mkdir()
        (root / "base/config.json").write_text(json.dumps(make_config(model, layers)))
        (root / "cards.diamond").write_text(SCHEME + layout)
        scheme = diamond.load(root / "cards.diamond", overrides)
        # With a separator, the rows hold packed documents.
        data = replace(diamond.open_data(scheme, root=root), separator=0)
        options = {"user_data": data, "reading": ReadOptions(lacks_weights=True)}
        if hosted := find_hosted_pipeline(scheme):
            return compile_stages(hosted, root, **options)
        return [compile_whole(scheme, root, **options)]


def describe_card(card: Card, device: str) -> dict[str, Any]:
    """Returns a card's line of JSON."""
    peak = max(card.compiled.values())
    flops = sum((Schedule(x, device).count_flops() for x in card.passes), Counter())
    return {
        "blocks": card.blocks,
        "fits": peak <= count_usable_bytes(device),
        "compiled": {name: round(x / 2**30, 2) for name, x in card.compiled.items()},
        "estimated": {name: round(x / 2**30, 2) for name, x in card.estimated.items()},
        "error": round(max(card.estimated.values()) / peak - 1, 3),
        "has_fused_attention": all("__cudnn$fmha" in text for text in card.passes),
        "in_eight_bits": round(1 - flops["none"] / flops.total(), 3),
        "seconds": round(card.estimate_seconds(device), 4),
    }


def main() -> None:
    """Prints a line of JSON for each card."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("model", choices=MODELS)
    parser.add_argument("--layers", type=int, help="fewer blocks, to compile sooner")
    parser.add_argument("--stages", type=int, choices=(1, 2, 3), default=1)
    parser.add_argument("--device", default="rtx4090")
    parser.add_argument("--widening", action="store_true")
    parser.add_argument("--set", action="append", default=[], dest="overrides")
    arguments = parser.parse_args()
    device = arguments.device
    case = arguments.model, arguments.layers, arguments.stages
    overrides = [f"hardware.device={device}", *arguments.overrides]
    lines = [describe_card(card, device) for card in compile_cards(*case, overrides)]
    if arguments.widening:
        overrides.append("train.adapt.base=bf16")
        if arguments.stages > 1:
            overrides.append(f"parallelism.site.blocks={[x['blocks'] for x in lines]}")
        for line, wide in zip(lines, compile_cards(*case, overrides), strict=True):
            ratio = line["seconds"] / wide.estimate_seconds(device)
            line |= {
                "widening": round(ratio - 1, 3),
                "bf16": describe_card(wide, device),
            }
    print(*map(json.dumps, lines), sep="\n")


if __name__ == "__main__":
    main()
