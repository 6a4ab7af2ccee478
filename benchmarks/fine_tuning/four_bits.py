"""Tunes SmolLM2-135M-Instruct on chats in NF4, in Diamond and in `peft`.

It downloads the model, and needs `peft` and bitsandbytes. Each side quantizes the model
itself. With `--download`, bitsandbytes quantizes it, also its scales, and Diamond reads
the folder that `transformers` then saves.

Both sides start from the same adapters, get the same chats in each step, compute in
fp32 and recompute nothing. `peft` shares a random factor among the projections that
Diamond fuses. Each of its steps is timed in two ways. The first has Diamond's rows, and
the model's own loss. The second is *trimmed*: it gets the chats as one row without
padding, and computes logits only for the answers. All three take turns, in one process
on one core. The first step, in which Diamond compiles, is not counted.
"""

from benchmarks.thin_links.frontier import footing

if __name__ == "__main__":
    # On one core, no idle thread spins on either side's account. Both sides also keep
    # freed memory, as under `diamondc run`, which must be set before any thread starts.
    footing.take(-1)

import argparse
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

import jax
import numpy as np
import peft
import torch
import transformers
from huggingface_hub import snapshot_download

import diamond
from benchmarks.common.interleave import summarize
from benchmarks.fine_tuning import job
from benchmarks.fine_tuning.with_diamond import SCHEME, write_initial_adapters
from diamond.runtime.assembly.session import open_session


def load_quantized(folder: str, has_nested_scales: bool) -> Any:
    """Returns the model as bitsandbytes quantizes it."""
    settings = transformers.BitsAndBytesConfig(
        load_in_4bit=True,
        bnb_4bit_quant_type="nf4",
        bnb_4bit_compute_dtype=torch.float32,
        bnb_4bit_use_double_quant=has_nested_scales,
    )
    return transformers.AutoModelForCausalLM.from_pretrained(
        folder, quantization_config=settings, dtype=torch.float32
    )


def number_tokens(x: Any) -> Any:
    """Returns each token's position in its chat, by which `transformers` parts them."""
    places = np.arange(x.shape[1])
    separators = np.maximum.accumulate(np.where(x < 0, places, -1), axis=1)
    return np.maximum(places - 1 - separators, 0)


def compute_loss(model: Any, x: Any, y: Any) -> Any:
    """Returns the loss that `transformers` computes for rows of Diamond's."""
    targets = torch.tensor(y).long()
    return model(
        input_ids=torch.tensor(x).long().clamp(min=0),
        position_ids=torch.tensor(number_tokens(x)),
        labels=targets,
        shift_labels=targets,
        use_cache=False,
    ).loss


def compute_trimmed(model: Any, x: Any, y: Any) -> Any:
    """Returns the loss of each token of the answers, and computes nothing else."""
    tokens, positions, targets = (
        torch.tensor(array[x >= 0]).long() for array in (x, number_tokens(x), y)
    )
    [answers] = torch.where(targets >= 0)
    [logits] = model(
        input_ids=tokens[None],
        position_ids=positions[None],
        logits_to_keep=answers,
        use_cache=False,
    ).logits
    return torch.nn.functional.cross_entropy(logits, targets[answers], reduction="none")


def compare(root: Path, base: Any) -> None:
    """Trains the scheme in `root` and the model `base`, and prints their figures."""
    session = open_session(diamond.load(root / "tune.diamond"), root)
    program, train = session.program, session.scheme.train
    assert {x.format for x in program.task.packings.values()} == {"nf4"}
    state = program.init(jax.random.key(train.seed))
    write_initial_adapters(session, state, root)
    model = peft.PeftModel.from_pretrained(base, root / job.START, is_trainable=True)
    job.share_factors(model.train())
    adapters = [x for x in model.parameters() if x.requires_grad]
    optimizer = torch.optim.Adam(adapters, job.LEARNING_RATE, fused=True)

    def step_ours(batch: Any) -> float:
        nonlocal state
        state, metrics = jax.block_until_ready(program.step(state, batch))
        return float(np.mean(metrics["loss"]))

    def differentiate(compute: Any, batch: Any) -> float:
        optimizer.zero_grad()
        loss = compute(model, batch["x"], batch["y"]).mean()
        loss.backward()
        return loss.item()

    sides = {
        "Diamond": step_ours,
        "peft": partial(differentiate, compute_loss),
        "trimmed": partial(differentiate, compute_trimmed),
    }
    print("step, and the loss and processor time of", ", ".join(sides))
    pairs = {"peft": [], "trimmed": []}
    for step in range(train.steps):
        batch = session.data.batch_at(step)
        losses, seconds = {}, {}
        for side in np.roll([*sides], step).tolist():
            start = time.process_time()
            losses[side] = sides[side](batch)
            seconds[side] = time.process_time() - start
        # Both ways give the same gradient, so one update counts for each.
        start = time.process_time()
        torch.nn.utils.clip_grad_norm_(adapters, train.clip)
        optimizer.step()
        for side, times in pairs.items():
            seconds[side] += time.process_time() - start
            times.append((seconds["Diamond"], seconds[side]))
        cells = (f"{losses[side]:9.5f} {seconds[side]:6.2f} s" for side in sides)
        print(f"{step + 1:3}", *cells, flush=True)
    for side, times in pairs.items():
        print(f"a step against {side}: {summarize(times[1:])}", flush=True)

    held_out = session.data.held_out()
    ours = program.evaluate(state, held_out)["loss"]
    rows = zip(held_out["x"][:, None], held_out["y"][:, None], strict=True)
    with torch.no_grad():
        theirs = torch.cat([compute_trimmed(model, *row) for row in rows]).mean().item()
    print(f"held-out loss: {ours:.5f} and {theirs:.5f} ({ours / theirs:.4f})")


def main() -> None:
    """Prepares the model, the chats and the scheme, and compares the two sides."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--chats", type=int, default=80, help="for one epoch")
    parser.add_argument("--download", action="store_true")
    options = parser.parse_args()
    torch.set_num_threads(1)
    folder = snapshot_download(job.MODEL, allow_patterns=job.FILES)
    base = load_quantized(folder, options.download)
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory)
        text = SCHEME.replace("SEED", str(options.seed))
        if options.download:
            for part in (base, transformers.AutoTokenizer.from_pretrained(folder)):
                part.save_pretrained(root / job.BASE)
        else:
            (root / job.BASE).symlink_to(folder)
            text = text.replace("lora(", "lora(base = nf4, ")
        (root / "tune.diamond").write_text(text)
        job.write_chats(root, options.seed, options.chats, num_held_out=16)
        compare(root, base)


if __name__ == "__main__":
    main()
