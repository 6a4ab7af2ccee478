"""Pretrains GPT-2's 124 million parameters on source code, beside PyTorch.

    python -m benchmarks.gpu.pretraining FOLDER [PART...] [--tiny]

The text is the Python code of the installed packages, in GPT-2's tokens. The weights
are a fresh draw of `transformers`. These are the parts, of which all run by default:

    prepare   writes the text, the weights and the scheme into FOLDER
    diamond   trains them with `diamondc run`, in bf16
    diloco    trains eight replicas on one device, kills the run, and resumes it
    pytorch   trains the model of `transformers` in a plain loop, on the same batches

Each training prints a line of JSON with its held-out loss.
"""

import argparse
import json
import math
import statistics
import sysconfig
from pathlib import Path
from typing import Any

from benchmarks.common.served_run import Commands
from benchmarks.gpu.logs import read_held_out_loss, read_log

PEAK_RATE, CLIP, BETAS, EPSILON = 6e-4, 1.0, (0.9, 0.95), 1e-8
SCHEME = """
model transformer {{ context = {context} }}
data text {{
  files = "code.jsonl"; tokenizer = "base/tokenizer.json"; batch = 16; held_out = 0.01
}}
train {{
  pretrained = "base"; precision = bf16; steps = {steps}; clip = {clip}
  optimizer = adamw(
    lr = warmup_cosine(peak = {peak}, warmup = {warmup}),
    b1 = {betas[0]}, b2 = {betas[1]}, eps = {epsilon}, weight_decay = 0
  )
}}
"""
REPLICAS = """
mesh { site = 8 }
replicas over site {
  consistency = local(every = 10, outer = nesterov(lr = 0.7, momentum = 0.9))
}
"""


def prepare(folder: Path, is_tiny: bool, tokenizer: Path | None) -> None:
    import torch
    import transformers
    from huggingface_hub import hf_hub_download

    folder.mkdir(parents=True, exist_ok=True)
    sizes = {"n_layer": 2, "n_embd": 32, "n_head": 2} if is_tiny else {}
    config = transformers.GPT2Config(attn_pdrop=0, embd_pdrop=0, resid_pdrop=0, **sizes)
    torch.manual_seed(0)
    transformers.GPT2LMHeadModel(config).save_pretrained(folder / "base")
    tokenizer = tokenizer or Path(
        hf_hub_download("openai-community/gpt2", "tokenizer.json")
    )
    (folder / "base/tokenizer.json").write_bytes(tokenizer.read_bytes())
    write_code(folder / "code.jsonl", 200_000 if is_tiny else 45_000_000)
    steps = 20 if is_tiny else 1000
    scheme = SCHEME.format(
        context=8 if is_tiny else 1024,
        steps=steps,
        warmup=steps // 10,
        peak=PEAK_RATE,
        clip=CLIP,
        betas=BETAS,
        epsilon=EPSILON,
    )
    (folder / "gpt2.diamond").write_text(scheme)
    (folder / "diloco.diamond").write_text(scheme + REPLICAS)
    open_data(folder)  # This tokenizes once, for trainings that may start together.


def open_data(folder: Path) -> Any:
    """Returns the scheme's batches, and keeps this process's JAX off the GPU."""
    import jax

    import diamond

    jax.config.update("jax_platforms", "cpu")
    return diamond.open_data(diamond.load(folder / "gpt2.diamond"), root=folder)


def write_code(path: Path, num_characters: int) -> None:
    """Writes installed Python files as records, without the large generated ones."""
    with path.open("w") as file:
        for source in sorted(Path(sysconfig.get_path("purelib")).rglob("*.py")):
            if 0 < source.stat().st_size < 100_000 and num_characters > 0:
                text = source.read_text(errors="replace")
                num_characters -= len(text)
                print(json.dumps({"text": text}), file=file)


def train_with_diamond(folder: Path) -> dict[str, float]:
    with Commands(folder, "diamond.log") as commands:
        commands.start("run", "gpt2.diamond", "--out", "whole")
        commands.wait_for_all()
    lines = [x for x in read_log(folder / "whole") if "tokens_per_second" in x]
    return {
        "held_out_loss": read_held_out_loss(folder / "whole"),
        "tokens_per_second": statistics.median(x["tokens_per_second"] for x in lines),
    }


def train_with_pytorch(folder: Path, device: str) -> dict[str, float]:
    import torch
    import transformers

    import diamond

    data, steps = open_data(folder), diamond.load(folder / "gpt2.diamond").train.steps
    model = transformers.GPT2LMHeadModel.from_pretrained(folder / "base").to(device)
    optimizer = torch.optim.AdamW(
        model.parameters(), PEAK_RATE, BETAS, EPSILON, weight_decay=0, fused=True
    )

    def scale_rate(step: int, warmup: int = steps // 10) -> float:
        if step < warmup:
            return step / warmup
        return (1 + math.cos(math.pi * (step - warmup) / (steps - warmup))) / 2

    def compute_loss(x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        with torch.autocast(device, torch.bfloat16):
            logits = model(x, use_cache=False).logits.flatten(0, 1)
        return torch.nn.functional.cross_entropy(logits.float(), y.flatten())

    def to_tensors(batch: dict) -> list[torch.Tensor]:
        return [torch.tensor(batch[k].astype("int64"), device=device) for k in "xy"]

    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, scale_rate)
    for step in range(steps):
        compute_loss(*to_tensors(data.batch_at(step))).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), CLIP)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    inputs, targets = to_tensors(data.held_out())
    batches = zip(inputs.split(16), targets.split(16), strict=True)
    with torch.no_grad():
        total = sum(len(x) * compute_loss(x, y).item() for x, y in batches)
    return {"held_out_loss": total / len(inputs)}


def train_replicas(folder: Path, steps: int) -> dict[str, float]:
    """Kills the run after its first checkpoint, and starts it again."""
    run_dir = folder / "replicas"
    words = ["run", "diloco.diamond", "--out", run_dir.name, "--devices", "1"]
    words += [f"--set=train.steps={steps}", f"--set=train.checkpoint={steps // 2}"]
    with Commands(folder, "diloco.log") as commands:
        commands.start(*words)
        commands.wait_until(lambda: any(run_dir.glob("checkpoints/step-*/MANIFEST.*")))
    killed_after = read_log(run_dir)[-1]["step"]
    with Commands(folder, "diloco.log") as commands:
        commands.start(*words)
        commands.wait_for_all()
    return {
        "killed_after": killed_after,
        "last_step": read_log(run_dir)[-1]["step"],
        "held_out_loss": read_held_out_loss(run_dir),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("folder", type=Path)
    # PyTorch comes last, since this process then keeps its part of the GPU.
    all_parts = ["prepare", "diamond", "diloco", "pytorch"]
    parser.add_argument("parts", nargs="*", choices=all_parts)
    parser.add_argument("--tiny", action="store_true", help="rehearse on a CPU")
    parser.add_argument("--tokenizer", type=Path, help="GPT-2's, if it is at hand")
    args = parser.parse_args()
    trainings = {
        "diamond": train_with_diamond,
        "pytorch": lambda folder: train_with_pytorch(
            folder, "cpu" if args.tiny else "cuda"
        ),
        "diloco": lambda folder: train_replicas(folder, 40 if args.tiny else 400),
    }
    for part in args.parts or all_parts:
        if part == "prepare":
            prepare(args.folder, args.tiny, args.tokenizer)
        else:
            print(json.dumps({"part": part} | trainings[part](args.folder)), flush=True)


if __name__ == "__main__":
    main()
