"""Fine-tunes SmolLM2-135M-Instruct on chats with LoRA, in Diamond and in TRL.

It is no part of `make bench`, since it downloads the model and needs `trl` and `peft`.
Run `python -m benchmarks.fine_tuning`, under `taskset -c 0` to leave out the time that
idle threads spin. With `--sites`, it instead trains over two sites.

Diamond packs its batches. TRL by default pads them and recomputes activations, and with
`packing` has Diamond's batch size. Its third variant gets the chats of each of
Diamond's steps, shares LoRA's random factor among the projections that Diamond fuses,
and recomputes nothing. All start from Diamond's initial adapters.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from huggingface_hub import snapshot_download

from benchmarks.fine_tuning import job

# TRL's settings. `alike` has Diamond's batches and shared factors, and recomputes
# nothing. All start from Diamond's adapters, so Diamond runs first.
RIVALS = ["defaults", "packing", "alike"]


def main() -> None:
    """Prints a line a figure."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1])
    parser.add_argument("--rivals", choices=RIVALS, nargs="+", default=RIVALS)
    parser.add_argument("--model", help="its directory, if it is downloaded")
    parser.add_argument("--exports", action="store_true", help="compare their logits")
    parser.add_argument("--trl-python", default=sys.executable, metavar="PYTHON")
    parser.add_argument("--sites", action="store_true")
    options = parser.parse_args()
    os.environ["JAX_PLATFORMS"] = "cpu"
    os.environ.pop("JAX_COMPILATION_CACHE_DIR", None)  # Every start compiles.
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory)
        model = options.model or snapshot_download(job.MODEL, allow_patterns=job.FILES)
        (root / job.BASE).symlink_to(Path(model).resolve())
        os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1")
        if options.sites:
            from benchmarks.fine_tuning.sites import fine_tune  # imports JAX

            fine_tune(root)
        else:
            _compare(root, options)


def _compare(root: Path, options: argparse.Namespace) -> None:
    def call(mode: str, seed: int) -> str:
        is_ours = mode in ("diamond", "export")
        python = sys.executable if is_ours else options.trl_python
        module = f"{__package__}.with_{'diamond' if is_ours else 'trl'}"
        command = [python, "-m", module, mode, str(root), str(seed)]
        return subprocess.check_output(command, text=True).strip().rpartition("\n")[2]

    sides = ["diamond", *options.rivals]
    for seed in options.seeds:
        job.write_chats(root, seed)
        runs = {}
        for side in sides:
            shutil.rmtree(root / side, ignore_errors=True)
            runs[side] = json.loads(call(side, seed))
        print(f"seed {seed}: {', '.join(sides)} (Diamond over it)")
        for name, ours in runs["diamond"].items():
            theirs = (runs[side][name] for side in options.rivals)
            cells = "".join(f"{x:11.3f} ({ours / x:.3f})" for x in theirs)
            print(f"{name:22}{ours:9.3f}{cells}", flush=True)
    if options.exports:
        call("export", seed)
        for name, value in json.loads(call("compare", seed)).items():
            print(f"{name}: {value:.3g}")


if __name__ == "__main__":
    main()
