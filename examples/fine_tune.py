"""Fine-tunes a model of Hugging Face's transformers with LoRA, over two sites.

The sites train for ten steps alone, and then average their adapters in 4-bit integers:
the model itself never crosses the wire. `transformers` loads the result.

Run it with `python examples/fine_tune.py FOLDER`, where `FOLDER/model` has a Llama,
Mistral, Qwen or GPT-2 with its tokenizer, as `transformers` saves them, and
`FOLDER/texts` has text files. It needs `pip install 'diamondc[data]'`.
"""

import sys
from pathlib import Path

import diamond


def main(folder: Path, steps: int = 100) -> str:
    """Trains, writes the model to `folder / "tuned"`, and returns some text of it."""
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
