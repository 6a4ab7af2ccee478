"""What depth costs an imported Gemma: processor time, and memory under `remat`.

It prints the time of `diamondc import` and of `diamondc explain --certify` for 32
blocks, over that for 4. It then prints the compiled memory of 32 blocks, over that of a
built-in `transformer` of the same shape. It needs `transformers`, and is no part of
`make bench`: run `python -m benchmarks.depth.imported`.
"""

import argparse
import os
import statistics
import tempfile
from pathlib import Path

from benchmarks.common.interleave import measure_cpu_seconds

SHALLOW, DEEP = 4, 32
COMMAND = "-m", "diamond.runtime.cli"
WIDTH, HEADS, LENGTH = 64, 4, 128
REST = """
data text {{ files = "words.txt"; tokenizer = "base/tokenizer.json"; batch = 8 }}
train {{ optimizer = adamw(lr = 0.001); remat = block; precision = {precision} }}
"""
IMPORTED = 'model imported {{ folder = "base" }}'
BUILT_IN = (
    f"model transformer {{{{ layers = {DEEP}; width = {WIDTH}; heads = {HEADS}; "
    f"context = {LENGTH}; expansion = 4; tied = true }}}}"
)


def save_model(root: Path, name: str, layers: int) -> None:
    """Writes a random model of `transformers` to `root/theirs`, and a text for it."""
    import transformers as hf
    from tokenizers import Tokenizer, models, pre_tokenizers

    words = {f"w{index}": index for index in range(512)}
    model = getattr(hf, f"{name}ForCausalLM")
    config = model.config_class(
        vocab_size=len(words),
        hidden_size=WIDTH,
        intermediate_size=4 * WIDTH,
        num_hidden_layers=layers,
        num_attention_heads=HEADS,
        num_key_value_heads=HEADS,
        head_dim=WIDTH // HEADS,
    )
    hf.logging.disable_progress_bar()
    model(config).save_pretrained(root / "theirs")
    tokenizer = Tokenizer(models.WordLevel(words, "w0"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    fast = hf.PreTrainedTokenizerFast(tokenizer_object=tokenizer)
    fast.save_pretrained(root / "theirs")
    (root / "words.txt").write_text(" ".join([*words] * 100))


def write_scheme(root: Path, model: str, precision: str = "fp32") -> Path:
    """Writes the scheme of `IMPORTED` or `BUILT_IN`, and returns its path."""
    (root / "a.diamond").write_text((model + REST).format(precision=precision))
    return root / "a.diamond"


def measure_seconds(root: Path) -> tuple[float, float]:
    """Returns the processor times of importing a model and of compiling its step."""
    folders = str(root / "theirs"), "--to", str(root / "base")
    scheme = str(write_scheme(root, IMPORTED))
    return (
        measure_cpu_seconds(*COMMAND, "import", *folders),
        measure_cpu_seconds(*COMMAND, "explain", scheme, "--certify"),
    )


def count_bytes(root: Path, model: str, precision: str) -> int:
    """Returns the memory that a step needs, by the compiler of this CPU."""
    import diamond

    scheme = diamond.load(write_scheme(root, model, precision))
    executables = diamond.compile(scheme, root=root).executables
    return executables.count_compiled_bytes(frozenset())


def main() -> None:
    """Prints the times and the memory."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="Gemma", help="such as Gemma3 or Phi")
    parser.add_argument("--pairs", type=int, default=3, help="runs of each depth")
    options = parser.parse_args()
    os.environ["JAX_PLATFORMS"] = "cpu"
    os.environ["JAX_ENABLE_COMPILATION_CACHE"] = "false"  # Every run compiles.
    with tempfile.TemporaryDirectory() as directory:
        roots = {layers: Path(directory, str(layers)) for layers in (SHALLOW, DEEP)}
        for layers, root in roots.items():
            save_model(root, options.model, layers)
        ratios = []
        for _ in range(options.pairs):
            times = {layers: measure_seconds(root) for layers, root in roots.items()}
            ratios.append(sum(times[DEEP]) / sum(times[SHALLOW]))
            for layers, (importing, compiling) in times.items():
                print(f"{layers:3} blocks: {importing:.1f} s + {compiling:.1f} s")
        print(f"time: {statistics.median(ratios):.2f}", flush=True)
        for precision in ("fp32", "bf16"):
            own, built_in = (
                count_bytes(roots[DEEP], x, precision) for x in (IMPORTED, BUILT_IN)
            )
            print(f"memory in {precision}: {own / built_in:.2f}", flush=True)


if __name__ == "__main__":
    main()
