"""Measures how much of a merged tuning survives when the model is quantized again.

SmolLM2-135M-Instruct, which is downloaded, is tuned with its base in each format. Each
merged export is then evaluated as it is, and in that format, as a second run holds it.
"""

import argparse
import json
import tempfile
from pathlib import Path
from typing import Any

import jax
from huggingface_hub import snapshot_download

import diamond
from benchmarks.fine_tuning import job

SCHEME = """
model transformer {{ context = 128 }}
data chats {{ files = "chats.jsonl"; batch = 1; held_out = 20 %; split = position }}
train {{
  pretrained = "{pretrained}"; adapt = lora(rank = 8{base})
  optimizer = adamw(lr = 1e-3); steps = 12; precision = fp32
}}
"""
EXPORTS: dict[str, dict[str, Any]] = {
    "default": {},
    "default in bf16": {"dtype": "bf16"},
    "rounded": {"merge_into": "rounded"},
}


def load_scheme(root: Path, pretrained: str, base: str | None) -> diamond.Scheme:
    """Returns the scheme that tunes a folder in `root`."""
    path = root / "tune.diamond"
    argument = f", base = {base}" if base else ""
    path.write_text(SCHEME.format(pretrained=pretrained, base=argument))
    return diamond.load(path)


def measure_start(root: Path, pretrained: str, base: str | None) -> float:
    """Returns the held-out loss with which a run on that folder would start."""
    scheme = load_scheme(root, pretrained, base)
    program = diamond.compile(scheme, root=root)
    held_out = diamond.open_data(scheme, root=root).held_out()
    return float(program.evaluate(program.init(jax.random.key(0)), held_out)["loss"])


def measure_format(base: str) -> dict[str, float]:
    """Returns the losses before and after the tuning, and those of its exports."""
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder)
        download = snapshot_download(job.MODEL, allow_patterns=job.FILES)
        (root / job.BASE).symlink_to(download)
        job.write_chats(root, seed=1)
        result = diamond.run(load_scheme(root, job.BASE, base), root / "run", root=root)
        losses = {
            "untuned, as it is": measure_start(root, job.BASE, None),
            "untuned": measure_start(root, job.BASE, base),
            "tuned": result.metrics["loss"],
        }
        for name, options in EXPORTS.items():
            diamond.export(root / "run", root / "merged", **options)
            losses[f"{name}, as it is"] = measure_start(root, "merged", None)
            losses[name] = measure_start(root, "merged", base)
        return losses


def main() -> None:
    """Prints a line of JSON for each format."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--formats", nargs="+", default=["nf4", "fp8", "int8"])
    for base in parser.parse_args().formats:
        print(json.dumps({"base": base, **measure_format(base)}), flush=True)


if __name__ == "__main__":
    main()
