"""Tunes 8B with QLoRA at three sites that share one GPU, and then with `run`.

    python -m benchmarks.gpu.shared_card FOLDER [PART...] [--size tiny|1B|8B]

The model has a Llama's shape and random weights, and its tokens follow Zipf's law, so
there is something to learn. No setting divides the GPU among the processes. These are
the parts, of which all run by default:

    prepare   writes the weights, the tokens and the scheme into FOLDER
    served    trains with `serve --site 0` and two `join`s
    run       trains the same scheme with `run`

Each training prints a line of JSON with its held-out loss. 8B takes 35 GB of disk.
"""

import argparse
import json
import time
from pathlib import Path

import numpy as np

from benchmarks.common.served_run import Commands
from benchmarks.gpu.logs import read_held_out_loss, read_log
from benchmarks.large_models.random_llama import SIZES, write_llama

SCHEME = """
model transformer { context = %d }
data text {
  files = "tokens.npy"; tokenizer = "base/tokenizer.json"; batch = 6; held_out = 0.02
}
train {
  pretrained = "base"; adapt = lora(rank = 16, base = nf4); precision = bf16
  optimizer = adamw(lr = 1e-4); steps = 10; remat = block
}
mesh { site = 3 }
parallelism { pipeline(microbatches = 6) over site }
"""


def prepare(folder: Path, size: str) -> None:
    write_llama(folder / "base", size)
    context, vocabulary = 128 if size == "tiny" else 1024, SIZES[size][5]
    tokens = np.random.default_rng(0).zipf(1.3, 600 * context) % vocabulary
    np.save(folder / "tokens.npy", tokens.astype(np.uint32))
    (folder / "tuning.diamond").write_text(SCHEME % context)


def train(folder: Path, part: str) -> dict[str, float]:
    run_dir, start = folder / part, time.monotonic()
    with Commands(folder, f"{part}.log") as commands:
        if part == "run":
            commands.start("run", "tuning.diamond", "--out", part)
        else:
            options = "--listen=127.0.0.1:0", "--site=0", f"--out={part}"
            commands.start("serve", "tuning.diamond", *options)
            commands.wait_until((run_dir / "sites/sites.json").exists)
            for site in 1, 2:
                invitation = commands.invite(run_dir, site)
                commands.start("join", invitation, "--yes", f"--out=home{site}")
        commands.wait_for_all()
    return {
        "first_loss": next(x["loss"] for x in read_log(run_dir) if "loss" in x),
        "held_out_loss": read_held_out_loss(run_dir),
        "seconds": round(time.monotonic() - start),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("folder", type=Path)
    all_parts = ["prepare", "served", "run"]
    parser.add_argument("parts", nargs="*", choices=all_parts)
    parser.add_argument("--size", choices=SIZES, default="8B")
    args = parser.parse_args()
    for part in args.parts or all_parts:
        if part == "prepare":
            prepare(args.folder, args.size)
        else:
            print(json.dumps({"part": part} | train(args.folder, part)), flush=True)


if __name__ == "__main__":
    main()
