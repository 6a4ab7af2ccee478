"""Tunes a model of real size in NF4, with `serve` and three `join`s on this machine.

    python -m benchmarks.large_models.served_tuning FOLDER [--size tiny|1B|8B]

The model has a Llama's shape and random weights, which stay in FOLDER for the next
time, as do the logs. The last site is killed after a checkpoint and started
again. The run is then evaluated, sampled from and exported. Each phase's time and
memory are printed. The exit code is 1 if a site or the coordinator exceeds its bound,
or if the export is not the rounded base with the adapters added.

This needs Linux, and for 8B about 14 GB of memory and 40 GB of disk.
"""

import argparse
import contextlib
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np

from benchmarks.large_models.phases import DIAMONDC, Command, Phases
from benchmarks.large_models.random_llama import INDEX, SIZES, write_llama
from diamond.runtime.base.storage.event_log import iter_events
from diamond.runtime.base.weights.safetensors import read_tensors

SITES = ("site 0", "site 1", "site 2")
MAX_GIB = {"coordinator": 0.7} | dict.fromkeys(SITES, 6.0)
SCHEME = """
model transformer { context = 32 }
data text { files = "text.txt"; tokenizer = "base/tokenizer.json"; batch = 1 }
train {
  pretrained = "base"; precision = bf16; adapt = lora(rank = 8, alpha = 8, base = nf4)
  optimizer = adamw(lr = 2e-4); steps = %d; checkpoint = %d
}
mesh { site = 3 }
parallelism { pipeline(microbatches = 1) over site }
"""


def tune(folder: Path, logs: Path, phases: Phases, steps: int) -> None:
    """Trains the model in `folder / "base"` for some `steps`, and uses it."""
    half = -(-steps // 2)
    (folder / "tuning.diamond").write_text(SCHEME % (steps, half))
    (folder / "text.txt").write_text("w1 w2 w3 w4 w5 w6 w7 " * 300)

    def start(name: str, *words: str) -> None:
        phases.commands[name] = Command(folder, logs / f"{name}.log", *words)

    def join(site: str) -> None:
        start(site, "join", f"{site}.txt", "--yes", "--out", site)

    def has_logged(event: str, step: int) -> bool:
        with contextlib.suppress(FileNotFoundError):
            return any(x["step"] == step for x in iter_events(folder / "run", [event]))
        return False

    def measure(phase: str, event: str, step: int) -> None:
        phases.measure(phase, lambda: has_logged(event, step))

    start("coordinator", "serve", "tuning.diamond", "--listen=127.0.0.1:0", "--out=run")
    log = phases.commands["coordinator"].log
    phases.measure("start", lambda: "listening on" in log.read_text())
    for index, site in enumerate(SITES):
        invite = (*DIAMONDC, "invite", "run", "--site", str(index))
        invited = subprocess.run(invite, cwd=folder, capture_output=True, check=True)
        (folder / f"{site}.txt").write_bytes(invited.stdout)
        join(site)
    measure("load and compile", "begun", 0)
    measure(f"steps 1 to {half}", "met", half)
    # Sites also save by the clock, so slow steps have had a checkpoint between them.
    measure("checkpoint", "saved", half)
    phases.commands[SITES[-1]].kill()
    join(SITES[-1])
    measure("restart of site 2", "begun", half)
    measure(f"on to step {steps}", "met", steps)
    measure("checkpoint and evaluation", "measured", steps)
    phases.measure("final model")
    if not has_logged("begun", half):
        sys.exit("the run has not returned to its checkpoint")
    for site in SITES:  # The export needs their space.
        shutil.rmtree(folder / site)
    start("sample", "sample", "run", "--prompt=w1", "--tokens=3", "--temperature=0")
    phases.measure("three tokens")
    start("export", "export", "run", "--to=adapter", "--adapter")
    phases.measure("adapters")
    options = "--to=merged", "--dtype=bf16", "--merge-into=rounded"
    start("export", "export", "run", *options)
    phases.measure("merged model")


def check_export(folder: Path) -> None:
    """Compares the last rows of every exported tensor with what NF4 and LoRA define."""
    # JAX is imported only now, since a child's peak starts from its parent's memory.
    from diamond.compiler.kernels.quantized_matmul.packing import FORMATS

    levels = FORMATS["nf4"].levels
    base, adapter, merged = (
        read_tensors(folder / name)
        for name in ("base", "adapter/adapter_model.safetensors", "merged")
    )
    np.testing.assert_equal(sorted(merged), sorted(base))
    for name, tensor in base.items():
        expected = tensor[-8:].astype(np.float32)
        if name.endswith("_proj.weight"):
            groups = expected.reshape(-1, 64)
            scales = abs(groups).max(axis=1, keepdims=True)
            codes = abs((groups / scales)[..., None] - levels).argmin(axis=-1)
            layer = f"base_model.model.{name.removesuffix('.weight')}"
            a, b = (adapter[f"{layer}.lora_{x}.weight"] for x in "AB")
            if not b.any():
                sys.exit(f"the adapter of {name} was not trained")
            expected = (levels[codes] * scales).reshape(expected.shape) + b[-8:] @ a
        # Only the rounding to bf16 remains. Where the level is 0, that is far less than
        # the adapters' update.
        found = merged[name][-8:].astype(np.float32)
        np.testing.assert_allclose(found, expected, 2**-8, 1e-9, err_msg=name)


def main() -> None:
    """Prints the phases, the losses and the sampled text."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("folder", type=Path)
    parser.add_argument("--size", choices=SIZES, default="8B")
    arguments = parser.parse_args()
    base = arguments.folder.resolve() / f"llama-{arguments.size}"
    if not (base / INDEX).exists():
        write_llama(base, arguments.size)
    logs = Path(tempfile.mkdtemp(prefix="logs-", dir=base.parent))
    print(f"the logs are in {logs}\n")
    # After a failure, this folder stays for a closer look.
    folder = logs / "work"
    folder.mkdir()
    (folder / "base").symlink_to(base)
    with contextlib.closing(Phases()) as phases:
        # The tiny model would finish a few steps before its site is killed.
        tune(folder, logs, phases, steps=100 if arguments.size == "tiny" else 3)
    for event in iter_events(folder / "run", ["met", "measured"]):
        print(f"step {event['step']}: {event.get('losses') or event['metrics']}")
    print("sampled:", (logs / "sample.log").read_text().splitlines()[-1])
    check_export(folder)
    print("the export is the rounded base with the adapters added")
    shutil.rmtree(folder)
    if over := [name for name, bound in MAX_GIB.items() if phases.peaks[name] > bound]:
        sys.exit(f"too much memory: {', '.join(over)}")


if __name__ == "__main__":
    main()
