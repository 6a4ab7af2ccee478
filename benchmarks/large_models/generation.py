r"""The memory and the speed of generating text through three cards of 24 GB.

Nothing is run. It needs the GPU compiler (`make compilers`), but no GPU and no weights:

    JAX_PLATFORMS=cpu PYTHONPATH=.venv/compilers \
        python -m benchmarks.large_models.generation 70B

The scheme is that of `small_cards.py`. A card holds its training state, two more copies
of what it trains (as evaluated, and for `--no-adapter`), the cache of the longest text,
and the largest program. `roofline.py` prices the kernels. A token also crosses each
site's link twice, and its activations go up one link and down the next.
"""

import argparse
import json
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

import diamond
from benchmarks.large_models.roofline import Schedule
from benchmarks.large_models.small_cards import (
    MODELS,
    SCHEME,
    make_config,
    write_stages,
)
from diamond.compiler.actors.stages.program import plan_stage
from diamond.compiler.passes.count_memory import count_bytes
from diamond.compiler.program.peak_memory import count_state_bytes
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.runtime.actors.stages.job import StageJob
from diamond.runtime.assembly.session import open_joined_session
from diamond.runtime.base import targets
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.federation.generation.stages import open_stage_decoder
from diamond.runtime.gpus import count_usable_bytes
from diamond.runtime.inference.decoders import CHUNK_TOKENS

DEVICE = "rtx4090"
LATENCY_SECONDS = 0.03
UP_BITS = 20e6
DOWN_BITS = 100e6


class Cost(NamedTuple):
    """A program's seconds, and the bytes that it needs beside its arguments."""

    seconds: float
    num_bytes: int


def open_job(model: str, root: Path) -> StageJob:
    """Plans one of `MODELS` for three stages."""
    (root / "base").mkdir()
    (root / "base/config.json").write_text(json.dumps(make_config(model)))
    (root / "cards.diamond").write_text(SCHEME + write_stages(3))
    hosted = find_hosted_pipeline(diamond.load(root / "cards.diamond"))
    session = open_joined_session(hosted, root, reading=ReadOptions(lacks_weights=True))
    return StageJob(hosted, session, RunDirectory(root))


def compile_parts(job: StageJob) -> tuple[dict[tuple[str, int], Cost], int]:
    """Returns the costs by part and number of tokens, and a block's bytes of cache."""
    decoder = open_stage_decoder(job)
    cached = decoder.build_layers(job.parts[0])
    cache = jax.eval_shape(lambda: cached.make_cache(decoder.num_positions))
    mesh = jax.sharding.Mesh(targets.describe_devices(DEVICE, 1), ("card",))
    sharding = jax.NamedSharding(mesh, jax.P())
    layers = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding),
        cached.shapes,
    )

    def compile_part(part: str, count: int) -> Cost:
        x = np.zeros((1, count, job.session.scheme.model.width), np.float32)
        compiled = cached.run_part.lower(
            part,
            layers,
            size=decoder.num_positions,
            tokens=np.zeros(count, np.int32),
            start=0,
            x=None if part == "embed" else x,
            cache=cache if part == "block" else None,
        ).compile()
        memory = compiled.memory_analysis()
        return Cost(
            seconds=Schedule(compiled.as_text(), DEVICE).estimate_seconds(),
            num_bytes=memory.temp_size_in_bytes + memory.output_size_in_bytes,
        )

    keys = [(part, count) for part in ("embed", "block") for count in (1, CHUNK_TOKENS)]
    # Layers choose their code by the device that this mesh names.
    with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):
        costs = {key: compile_part(*key) for key in [*keys, ("head", 1)]}
    return costs, count_bytes(cache)


def describe_cards(job: StageJob) -> list[dict[str, Any]]:
    """Returns a line of JSON for each stage."""
    costs, cache_bytes = compile_parts(job)
    lines = []
    for part in job.parts:
        session = job.session
        plan = plan_stage(job.hosted, session.task, session.step_shapes, part).plan
        calls = {
            "embed": part.is_first,
            "block": len(part.blocks),
            "head": part.is_last,
        }
        sizes = {
            "state": count_state_bytes(plan),
            "copies": 2 * sum(x.nbytes for x in plan.tensors if x.needs_gradient),
            "cache": len(part.blocks) * cache_bytes,
            "program": max(
                x.num_bytes for (name, _), x in costs.items() if calls[name]
            ),
        }
        sizes["all"] = sum(sizes.values())
        token = sum(count * costs[name, 1].seconds for name, count in calls.items())
        chunk = len(part.blocks) * costs["block", CHUNK_TOKENS].seconds
        line = {
            "blocks": len(part.blocks),
            "fits": sizes["all"] <= count_usable_bytes(DEVICE),
            "gib": {name: round(size / 2**30, 2) for name, size in sizes.items()},
            "token_seconds": round(token, 4),
            "chunk_seconds": round(chunk, 4),
        }
        lines.append(line)
    return lines


def main() -> None:
    """Prints a line of JSON for each card, and one with the tokens in a second."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("model", choices=MODELS)
    with tempfile.TemporaryDirectory() as folder:
        job = open_job(parser.parse_args().model, Path(folder))
        cards = describe_cards(job)
    bits = 32 * job.session.scheme.model.width
    token = sum(card["token_seconds"] + 2 * LATENCY_SECONDS for card in cards)
    token += (len(cards) - 1) * (bits / UP_BITS + bits / DOWN_BITS)
    # The chunks of a prompt follow each other, at the pace of the slowest card or link.
    slowest = max(card["chunk_seconds"] for card in cards) / CHUNK_TOKENS
    rates = {
        "tokens_per_second": round(1 / token, 2),
        "prompt_tokens_per_second": round(1 / max(slowest, bits / UP_BITS)),
    }
    print(*map(json.dumps, [*cards, rates]), sep="\n")


if __name__ == "__main__":
    main()
