r"""A whole step of AdamW: Diamond's against PyTorch's in its fastest mode.

    python -m benchmarks.step_time.against_pytorch    # needs torch and transformers
    python -m benchmarks.step_time.against_pytorch resnet \
        --set model.channels=40 --size 48

A built-in model runs against a twin that is written for PyTorch. `resnet18` and
`distilbert` are PyTorch modules that both sides train. PyTorch has a fused optimizer
and keeps the channels last, and it runs both eagerly and under `torch.compile`.

All run in turns in one process, which is held to one core and keeps the memory that it
frees. Times are of the processor, and ratios are Diamond's over PyTorch's in each turn.
"""

import os

os.environ.setdefault("JAX_PLATFORMS", "cpu")

import argparse
import copy
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

import diamond
from benchmarks.common.interleave import summarize
from diamond.dsl.load import load_text
from diamond.runtime.devices import keep_memory

TRAIN = "train { optimizer = adamw(lr = 1e-5, weight_decay = 0.01); steps = 1000 }"
TRANSFORMER = "transformer { layers = 6; width = %d; heads = %d; mlp = gelu }"
MODES = ("eager", "compiled")
NUM_CLASSES = 10
Step = Callable[[], float]


class Case(NamedTuple):
    """A model and its batch.

    Attributes:
        model: A built-in model in the language, or "" for an imported one.
        batch: The number of examples.
        size: The tokens of a text, or the side of an image.
    """

    model: str
    batch: int
    size: int


CASES = {
    "transformer": Case(TRANSFORMER % (256, 4), 4, 128),
    "transformer-batch32": Case(TRANSFORMER % (256, 4), 32, 128),
    "transformer-width384": Case(TRANSFORMER % (384, 6), 4, 256),
    "convnet": Case("convnet {}", 32, 32),
    "resnet": Case("resnet {}", 32, 32),
    "resnet-channels32": Case("resnet { channels = 32 }", 32, 32),
    "resnet18": Case("", 8, 128),
    "distilbert": Case("", 4, 64),
}


class Pair(NamedTuple):
    """The same training for both sides.

    Attributes:
        program: Diamond's program.
        module: PyTorch's module, in training mode.
        compute_loss: A function of that module and a batch.
        batch: NumPy arrays by name.
    """

    program: Any
    module: Any
    compute_loss: Callable[[Any, Any], Any]
    batch: dict[str, Any]


def open_built_in(case: Case, overrides: list[str]) -> Pair:
    """Returns a built-in model and its twin, with random data."""
    from benchmarks.step_time import torch_twins
    from benchmarks.thin_links.frontier.torch_model import Model

    random = np.random.default_rng(0)
    is_text = case.model.startswith("transformer")
    source = "text {" if is_text else 'arrays { file = "images.npz"; held_out = 0.0;'
    text = f"model {case.model}\ndata {source} batch = {case.batch} }}\n{TRAIN}"
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "case.diamond").write_text(text)
        context = [f"model.context={case.size}"] if is_text else []
        scheme = diamond.load(folder / "case.diamond", [*context, *overrides])
        if is_text:
            data = diamond.open_data(scheme)
            module = Model(scheme.model, data.num_classes).float()
            batch = data.batch_at(0)
        else:
            count = max(case.batch, NUM_CLASSES)
            x = random.standard_normal((count, case.size, case.size, 3), "f")
            y = np.arange(count, dtype=np.int32) % NUM_CLASSES
            np.savez(folder / "images.npz", x=x, y=y)
            batch = {"x": x[: case.batch], "y": y[: case.batch]}
            if isinstance(scheme.model, diamond.ResNet):
                module = torch_twins.make_resnet(scheme.model, NUM_CLASSES)
            else:
                module = torch_twins.make_convnet(scheme.model, case.size, NUM_CLASSES)
        program = diamond.compile(scheme, root=folder)
    return Pair(program, module, lambda model, b: model(b["x"], b["y"]), batch)


def open_imported(name: str, case: Case) -> Pair:
    """Returns a module of `transformers` with random weights, and random data."""
    import transformers as hf

    random = np.random.default_rng(0)
    if name == "distilbert":
        module = hf.DistilBertForSequenceClassification(hf.DistilBertConfig())
        x = random.integers(1, 30_000, (case.batch, case.size))
        batch = {"input_ids": x, "attention_mask": np.ones_like(x)}
    else:
        widths = [64, 128, 256, 512]
        config = hf.ResNetConfig(
            hidden_sizes=widths, depths=[2] * 4, layer_type="basic"
        )
        module = hf.ResNetForImageClassification(config)
        x = random.standard_normal((case.batch, 3, case.size, case.size), "f")
        batch = {"pixel_values": x}
    batch["labels"] = random.integers(0, 2, len(x))

    def compute_loss(model: Any, batch: Any) -> Any:
        return model(**batch).loss

    scheme = load_text(TRAIN)[0]
    program = diamond.compile(scheme, module.train(), compute_loss, batch=batch)
    return Pair(program, module, compute_loss, batch)


def make_diamond_step(pair: Pair) -> Step:
    """Returns a function that takes a step, waits for it, and returns its loss."""
    state = pair.program.init(jax.random.key(0))
    sizes = sum(x.size for x in jax.tree.leaves(state.params))
    assert sizes == sum(x.numel() for x in pair.module.parameters()), "no twins"

    def step() -> float:
        nonlocal state
        state, metrics = jax.block_until_ready(pair.program.step(state, pair.batch))
        return float(metrics["loss"])

    return step


def make_torch_step(pair: Pair, mode: str) -> Step:
    """Returns the same for PyTorch, on a copy of the module."""
    import torch

    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # As XLA does.
    module = copy.deepcopy(pair.module).to(memory_format=torch.channels_last)
    batch = {name: torch.tensor(x) for name, x in pair.batch.items()}
    batch |= {name: x.long() for name, x in batch.items() if not x.is_floating_point()}
    if (images := batch.get("pixel_values")) is not None:
        batch["pixel_values"] = images.to(memory_format=torch.channels_last)
    optimizer = torch.optim.AdamW(module.parameters(), 1e-5, fused=True)
    if mode == "compiled":
        torch.compiler.reset()  # Or a second shape would get code for dynamic shapes.
        module = torch.compile(module)

    def step() -> float:
        loss = pair.compute_loss(module, batch)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        return loss.item()

    return step


def time_step(step: Step) -> float:
    """Returns the processor seconds of a step."""
    start = time.process_time()
    assert np.isfinite(step())
    return time.process_time() - start


def measure(name: str, options: argparse.Namespace) -> None:
    """Prints a line for each of PyTorch's modes, the fastest first."""
    model, batch, size = CASES[name]
    case = Case(model, options.batch or batch, options.size or size)
    pair = open_built_in(case, options.set) if model else open_imported(name, case)
    steps = {"diamond": make_diamond_step(pair)}
    first = time_step(steps["diamond"])
    print(f"{name}, {case.batch} x {case.size}: the first step takes {first:.0f} s")
    steps |= {mode: make_torch_step(pair, mode) for mode in options.against}
    seconds: dict[str, list[float]] = {each: [] for each in steps}
    # The first two turns do not count, and every other turn goes backwards.
    for turn in range(options.pairs + 2):
        for each in list(steps)[:: (-1) ** turn]:
            seconds[each].append(time_step(steps[each]))
    ratios = {
        mode: summarize(list(zip(seconds["diamond"], seconds[mode], strict=True))[2:])
        for mode in options.against
    }
    for mode, ratio in sorted(ratios.items(), key=lambda item: -item[1].median):
        print(
            f"  {mode:9} {ratio.median:.2f} ({ratio.low:.2f} to {ratio.high:.2f}), "
            f"{ratio.ours * 1e3:.0f} ms against {ratio.theirs * 1e3:.0f} ms",
            flush=True,
        )


def main() -> None:
    """Measures the cases that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__)
    names = ", ".join(CASES)
    parser.add_argument("cases", nargs="*", help=f"{names}; default: all but the last")
    parser.add_argument("--batch", type=int, help="the number of examples")
    parser.add_argument("--size", type=int, help="the tokens, or the side of an image")
    parser.add_argument(
        "--set", action="append", default=[], help="of a built-in model"
    )
    parser.add_argument("--against", nargs="+", choices=MODES, default=MODES)
    parser.add_argument("--pairs", type=int, default=7)
    options = parser.parse_args()
    if unknown := set(options.cases) - set(CASES):
        parser.error(f"the cases are {names}, not {', '.join(unknown)}")
    os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])
    keep_memory()
    for name in options.cases or list(CASES)[:-1]:
        measure(name, options)


if __name__ == "__main__":
    main()
