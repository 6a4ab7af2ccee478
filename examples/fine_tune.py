"""Fine-tunes a Hugging Face model with LoRA across two sites.

The sites average their adapters in 4-bit integers after every ten local steps. The base
model is never sent. The result can be loaded by `transformers`.

Run `python examples/fine_tune.py FOLDER`. `FOLDER/model` must contain a Llama, Mistral,
Qwen or GPT-2 model and its tokenizer, as saved by `transformers`, and `FOLDER/texts`
must contain text files. Requires the extra `data`.
"""

import sys
from pathlib import Path

import diamond


def main(folder: Path, steps: int = 100) -> str:
    """Trains, exports the model to `folder / "tuned"`, and returns a text sample."""
    scheme = diamond.Scheme(
        "fine_tune",
        diamond.read_transformer(folder / "model", context=64),
        diamond.Text(files="texts/*", tokenizer="model/tokenizer.json", batch=16),
        diamond.Train(
            pretrained="model",
            adapt=diamond.Lora(rank=8),
            optimizer=diamond.Call("adamw", (("lr", 3e-3),)),
            steps=steps,
        ),
        mesh=(diamond.Axis("site", 2), diamond.Axis("chip", 2)),
        replicas=(
            diamond.Replicas(
                "site", consistency=diamond.Local(every=10), compression=diamond.Int4()
            ),
            diamond.Replicas("chip"),
        ),
    )
    diamond.run(scheme, folder / "run", root=folder)
    diamond.export(folder / "run", folder / "tuned")
    return diamond.sample(folder / "run", "def ", tokens=100, temperature=0.5)


if __name__ == "__main__":
    print(main(Path(sys.argv[1])))
