"""TRL's side, in its own process: `RIVAL ROOT SEED` or `compare ROOT`."""

import json
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import peft
import torch
from datasets import Dataset
from transformers import AutoModelForCausalLM, AutoTokenizer, TrainerCallback
from trl import SFTConfig, SFTTrainer

from benchmarks.fine_tuning import job

# It renders as the model's own, which lacks the marks by which TRL finds the answers.
TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m.role + '\n' }}"
    "{% if m.role == 'assistant' %}"
    "{% generation %}{{ m.content }}<|im_end|>{% endgeneration %}"
    "{% else %}{{ m.content }}<|im_end|>{% endif %}{{ '\n' }}{% endfor %}"
)
SETTINGS: dict[str, dict[str, Any]] = {
    "defaults": {},
    "packing": {
        "packing": True,
        "max_length": job.CONTEXT,
        "per_device_train_batch_size": job.BATCH,
    },
    "alike": {
        "padding_free": True,
        "max_length": None,
        "gradient_checkpointing": False,
    },
}


def _load(directory: Path) -> Any:
    return AutoModelForCausalLM.from_pretrained(directory, dtype=torch.float32)


def train(root: Path, mode: str, seed: int) -> None:
    """Trains for one epoch with `SFTTrainer`, which also saves a checkpoint."""
    starts, ends, evaluations = [], [], []

    class Clock(TrainerCallback):
        def on_train_begin(self, *_: Any, **__: Any) -> None:
            starts.append(time.process_time())

        def on_step_end(self, *_: Any, **__: Any) -> None:
            ends.append(time.process_time())

        def on_evaluate(self, *_: Any, metrics: Any, **__: Any) -> None:
            evaluations.append((time.process_time(), metrics["eval_loss"]))

    def read(name: str) -> Any:
        lines = (root / name).read_text().splitlines()
        return Dataset.from_list([json.loads(line) for line in lines])

    tokenizer = AutoTokenizer.from_pretrained(root / job.BASE)
    tokenizer.chat_template = TEMPLATE
    config = SFTConfig(
        str(root / mode),
        num_train_epochs=1,
        learning_rate=job.LEARNING_RATE,
        lr_scheduler_type="constant",
        assistant_only_loss=True,
        eval_on_start=True,
        eval_strategy="epoch",
        bf16=False,
        use_cpu=True,
        seed=seed,
        report_to="none",
        disable_tqdm=True,
        **SETTINGS[mode],
    )
    trainer = SFTTrainer(
        _load(root / job.BASE),
        config,
        train_dataset=read(job.CHATS),
        eval_dataset=read(job.HELD_OUT),
        processing_class=tokenizer,
        callbacks=[Clock()],
        peft_config=peft.LoraConfig(
            task_type="CAUSAL_LM",
            r=job.RANK,
            lora_alpha=job.ALPHA,
            target_modules="all-linear",
        ),
    )
    start = peft.load_peft_weights(str(root / job.START))
    peft.set_peft_model_state_dict(trainer.model, start)
    if mode == "alike":
        job.share_factors(trainer.model)
        _replay_batches(trainer, root)
    trainer.train()
    times, losses = zip(*evaluations, strict=True)
    job.report(ends, times[0] - starts[0], losses)


def _replay_batches(trainer: Any, root: Path) -> None:
    """Gives each step the chats of Diamond's, with TRL's own tokens and masks."""
    chats = trainer.train_dataset
    rows = {tuple(ids[:-1]): row for row, ids in enumerate(chats["input_ids"])}
    batches = json.loads((root / job.BATCHES).read_text())
    trainer.get_train_dataloader = lambda: torch.utils.data.DataLoader(
        chats,
        batch_sampler=[[rows[tuple(ids)] for ids in batch] for batch in batches],
        collate_fn=trainer.data_collator,
    )


def compare(root: Path) -> None:
    """Prints how far the logits of each export, and the base's, are from Diamond's."""
    expected = np.load(root / "logits.npy")
    tokens = torch.tensor([job.PROBE])

    def measure(model: Any) -> float:
        with torch.no_grad():
            return float(
                np.abs(model(input_ids=tokens).logits.numpy() - expected).max()
            )

    base = _load(root / job.BASE)
    figures = {
        "largest logit": float(np.abs(expected).max()),
        "difference of the base": measure(base),
        "difference of the merged export": measure(_load(root / "merged")),
        "difference of the exported adapter": measure(
            peft.AutoPeftModelForCausalLM.from_pretrained(
                root / "adapter", dtype=torch.float32
            )
        ),
    }
    print(json.dumps(figures))


if __name__ == "__main__":
    mode, root = sys.argv[1], Path(sys.argv[2])
    if mode == "compare":
        compare(root)
    else:
        train(root, mode, int(sys.argv[3]))
