"""The work of each row: its files, its contenders, and what their outputs show."""

import difflib
import json
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from benchmarks.common.paths import ROOT
from benchmarks.large_models import hollow, small_cards
from benchmarks.waits import blocks_in_jax as blocks
from benchmarks.waits import replicas_in_jax as replicas
from benchmarks.waits.timing import Contender
from diamond.compiler.backend.compat.compilation import UNOPTIMIZED

COMMAND = sys.executable, "-m", "diamond.runtime.cli"
WORKERS = """
model mlp {{ width = {width}; layers = 1 }}
data digits {{ batch = {batch} }}
train {{ optimizer = sgd(lr = {rate}); steps = {steps} }}
mesh {{ worker = {workers} }}
replicas over worker {{ }}
hardware {{ device = a100; link worker = 20 Mbit/s, 5 ms }}
"""
GRID = """
import sys
import diamond

methods, rates = ["ddp", "fedavg", "sgp"], [0.03, 0.1, 0.3]
variants = {"replicas.worker": methods, "train.optimizer.lr": rates}
print(diamond.compare(diamond.loads(sys.argv[1]), variants, seeds=3, progress=False))
"""
REPLICAS = WORKERS.format(
    width=replicas.WIDTH,
    batch=replicas.BATCH,
    rate=replicas.RATE,
    steps=replicas.STEPS,
    workers=replicas.REPLICAS,
)
_NESTEROV = f"nesterov(lr = {replicas.OUTER_RATE}, momentum = {replicas.MOMENTUM})"
CONSISTENCIES = {
    "ddp": "synchronous",
    "fedavg": f"local(every = {replicas.PERIOD}, outer = average)",
    "diloco": f"local(every = {replicas.PERIOD}, outer = {_NESTEROV})",
}
BLOCKS = f"""
model transformer {{
  layers = {blocks.LAYERS}; width = {blocks.WIDTH}; heads = {blocks.HEADS}
  context = {blocks.CONTEXT}; vocabulary = {blocks.VOCABULARY}
}}
data arrays {{ file = "train.npz"; held_out = "held_out.npz"; batch = {blocks.BATCH} }}
train {{
  optimizer = adamw(lr = {blocks.RATE}, weight_decay = {blocks.DECAY})
  steps = {blocks.STEPS}
}}
mesh {{ worker = 4 }}
replicas over worker {{ }}
"""


def show_outputs(outputs: dict[str, str]) -> str:
    """Returns what each contender has printed, under its name."""
    return "\n".join(f"--- {name}\n{text.strip()}" for name, text in outputs.items())


class Row(NamedTuple):
    """The contenders for one piece of work.

    Attributes:
        contenders: By name. The first is this checkout.
        ratios: Pairs of names. The first one's time is divided by the second's.
        show: Turns each contender's output into the evidence that they did the same.
    """

    contenders: dict[str, Contender]
    ratios: list[tuple[str, str]]
    show: Callable[[dict[str, str]], str] = show_outputs


def make_readme_row(folder: Path, other: Path) -> Row:
    """The README's `compare`, with its plot."""
    scheme = ROOT / "examples/compare/workers.diamond"
    options = "--try=replicas.worker=ddp,fedavg,sgp", "--steps=100", "--plot=curves.svg"
    return _against_checkout([*COMMAND, "compare", scheme, *options], other)


def make_no_hardware_row(folder: Path, other: Path) -> Row:
    """The same without `hardware`, for which `compare` times this machine."""
    text = (ROOT / "examples/compare/workers.diamond").read_text(encoding="utf-8")
    (scheme := folder / "workers.diamond").write_text(text.partition("\nhardware")[0])
    options = "--try=replicas.worker=ddp,fedavg,sgp", "--steps=100"
    return _against_checkout([*COMMAND, "compare", scheme, *options], other)


def make_grid_row(folder: Path, other: Path) -> Row:
    """Three methods, three rates and three seeds, through `diamond.compare`."""
    scheme = WORKERS.format(width=64, batch=64, rate=0.5, steps=300, workers=4)
    return _against_checkout([sys.executable, "-c", GRID, scheme], other)


def make_replicas_row(folder: Path, other: Path) -> Row:
    """Three methods and three seeds on 24 replicas, against plain JAX."""
    (scheme := folder / "replicas.diamond").write_text(REPLICAS)
    variants = f"--try=replicas.worker.consistency={','.join(CONSISTENCIES.values())}"
    options = variants, f"--steps={replicas.STEPS}", f"--seeds={replicas.SEEDS}"
    plain = sys.executable, "-m", replicas.__name__
    # `compare` has XLA optimize less for such short trainings, so the script may too.
    flags = " ".join(f"--{name}={x}".lower() for name, x in UNOPTIMIZED.items())
    contenders = {
        "Diamond": Contender([*COMMAND, "compare", scheme, *options]),
        "plain JAX": Contender(plain),
        "plain JAX, unoptimized": Contender(["env", f"XLA_FLAGS={flags}", *plain]),
    }
    ratios = [("Diamond", "plain JAX"), ("Diamond", "plain JAX, unoptimized")]
    return Row(contenders, ratios)


def make_explain_row(folder: Path, other: Path) -> Row:
    """`explain` for the manual's 70B job, as a person reads it."""
    words = [*COMMAND, "explain", write_large_job(folder)]
    return _against_checkout(words, other)._replace(show=show_changed_lines)


def make_explain_json_row(folder: Path, other: Path) -> Row:
    """The same as JSON, which has exact figures, and also prices the mesh engine."""
    words = [*COMMAND, "explain", write_large_job(folder), "--format=json"]
    return _against_checkout(words, other)._replace(show=show_differences)


def make_plan_row(folder: Path, other: Path) -> Row:
    """`plan` for the manual's 70B job, in which nothing is left to choose."""
    words = [*COMMAND, "plan", write_large_job(folder), "--format=json"]
    return _against_checkout(words, other)._replace(show=show_differences)


def make_plan_auto_row(folder: Path, other: Path) -> Row:
    """`plan` for that job, with its whole parallelism left to the planner."""
    row = make_plan_row(folder, other)
    scheme = folder / "crew.diamond"
    auto = "parallelism { auto over site }"
    scheme.write_text(re.sub(r"parallelism \{[^}]*\}", auto, scheme.read_text()))
    return row


def make_blocks_row(folder: Path, other: Path) -> Row:
    """Three steps and a checkpoint of 64 tiny blocks, against plain JAX."""
    files = write_tokens(folder)
    (scheme := folder / "blocks.diamond").write_text(BLOCKS)
    ours = Contender([*COMMAND, "run", scheme])
    plain = Contender([sys.executable, "-m", blocks.__name__, *files, "state.npz"])
    jax_cache = {
        "JAX_COMPILATION_CACHE_DIR": str(folder / "jax"),
        "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
    }
    contenders = {
        "Diamond": ours,
        "plain JAX": plain,
        "Diamond, warm": ours._replace(warm={"XDG_CACHE_HOME": str(folder / "cache")}),
        "plain JAX, warm": plain._replace(warm=jax_cache),
    }
    ratios = [
        ("Diamond", "plain JAX"),
        ("Diamond, warm", "plain JAX"),
        ("Diamond, warm", "plain JAX, warm"),
    ]
    return Row(contenders, ratios)


# Each function gets an empty folder for its files, and the other checkout.
ROWS = {
    "readme": make_readme_row,
    "no_hardware": make_no_hardware_row,
    "grid": make_grid_row,
    "replicas": make_replicas_row,
    "explain": make_explain_row,
    "explain_json": make_explain_json_row,
    "plan": make_plan_row,
    "plan_auto": make_plan_auto_row,
    "blocks": make_blocks_row,
}


def _against_checkout(words: list[str | Path], other: Path) -> Row:
    contenders = {"Diamond": Contender(words), "other": Contender(words, other)}
    return Row(contenders, [("Diamond", "other")])


def write_tokens(folder: Path) -> list[Path]:
    """Writes the training and the held-out tokens, of which low ones are commoner."""
    rng = np.random.default_rng(0)
    files = [folder / "train.npz", folder / "held_out.npz"]
    for file, count in zip(files, (256, blocks.BATCH), strict=True):
        tokens = rng.geometric(0.05, (count, blocks.CONTEXT + 1)) % blocks.VOCABULARY
        tokens = tokens.astype(np.int32)
        np.savez(file, x=tokens[:, :-1], y=tokens[:, 1:])
    return files


def write_large_job(folder: Path) -> Path:
    """Writes the manual's 70B scheme, its chats, and a model without weights."""
    (model := folder / "llama").mkdir()
    (model / "config.json").write_text(json.dumps(small_cards.make_config("70B")))
    hollow.make_tokenizer().save(str(model / "tokenizer.json"))
    settings = {"chat_template": hollow.TEMPLATE, "eos_token": "<end>"}
    (model / "tokenizer_config.json").write_text(json.dumps(settings))
    hollow.write_chats(folder / "chats.jsonl", length=2048)
    page = (ROOT / "docs/explanation/measurements.md").read_text(encoding="utf-8")
    [text] = re.findall(r"^scheme crew$.*?(?=^```)", page, re.MULTILINE | re.DOTALL)
    (scheme := folder / "crew.diamond").write_text(text)
    return scheme


def show_changed_lines(outputs: dict[str, str]) -> str:
    """Returns the lines in which two outputs differ."""
    (name, ours), (other, theirs) = outputs.items()
    lines = theirs.splitlines(), ours.splitlines()
    changes = difflib.unified_diff(*lines, other, name, n=0, lineterm="")
    return "\n".join(changes) or f"all {len(lines[0])} lines are equal"


def show_differences(outputs: dict[str, str]) -> str:
    """Returns how far the numbers in two outputs of JSON differ, the farthest first.

    All numbers count, so that no figure of memory or time is overlooked.
    """
    ours, theirs = (dict(_iter_numbers(json.loads(x))) for x in outputs.values())
    common = [path for path in theirs if path in ours]
    shares = {
        path: abs(ours[path] / theirs[path] - 1) if theirs[path] else float("inf")
        for path in common
        if ours[path] != theirs[path]
    }
    num_far = sum(share > 0.01 for share in shares.values())
    lines = [f"of {len(common)} numbers, {len(shares)} differ, {num_far} by over 1 %"]
    for path in sorted(shares, key=shares.get, reverse=True)[: max(num_far, 5)]:
        lines.append(f"{shares[path]:.3%}  {path}: {ours[path]:g} for {theirs[path]:g}")
    for name, own in zip(outputs, (ours, theirs), strict=True):
        if alone := [path for path in own if path not in common]:
            lines.append(f"only {name} has {len(alone)} more, such as {alone[0]}")
    return "\n".join(lines)


def _iter_numbers(value: Any, path: str = "") -> Iterator[tuple[str, float]]:
    if isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _iter_numbers(item, f"{path}.{key}")
    elif isinstance(value, int | float):
        yield path, value
