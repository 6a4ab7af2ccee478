"""The peak memory and the new files of `diamondc import`, for a download of 8 GB.

    python -m benchmarks.large_models.import_memory FOLDER [--model NAME] [--length N]

The download has a published model's shape and random weights in bf16. It is written to
FOLDER a piece at a time, and kept for the next run. The peak is the resident memory
with mapped files, as Linux counts it. This needs `transformers`.
"""

import argparse
import json
import multiprocessing
import os
import subprocess
import sys
import time
from pathlib import Path

import ml_dtypes
import numpy as np
from tokenizers import Tokenizer, models

from benchmarks.large_models.hollow import CONFIGS
from benchmarks.large_models.random_llama import INDEX, STRETCH, Shapes, write_file

# These numbers of blocks make downloads of 8.1 to 8.7 GB. Gemma 3 4B is whole, Qwen3
# 30B-A3B has 48 blocks of 128 experts, and Qwen3.5-27B has 64 blocks.
LAYERS = {"gemma3": 34, "qwen3_moe": 6, "qwen3_5": 4}
TENSORS_PER_FILE = 400


def write_download(folder: Path, name: str, layers: int, vocabulary: int) -> None:
    """Writes a model with the published names of its tensors, and a tokenizer."""
    import torch
    import transformers as hf
    from transformers.core_model_loading import revert_weight_conversion

    text = {"num_hidden_layers": layers}
    if name == "gemma3":
        text |= {"hidden_size": 2560, "intermediate_size": 10240}
        text |= {"vocab_size": vocabulary or 262208, "sliding_window": 1024}
        vision = {"hidden_size": 1152, "intermediate_size": 4304, "patch_size": 14}
        vision |= {"num_hidden_layers": min(layers, 27), "num_attention_heads": 16}
        vision |= {"image_size": 896, "vision_use_head": False}
        config = hf.Gemma3Config(text_config=text, vision_config=vision)
    elif name == "qwen3_5":
        text |= {"vocab_size": vocabulary or 248320}
        config = hf.AutoConfig.for_model(**CONFIGS["Qwen3.5-27B"] | text)
    else:
        text |= {"vocab_size": vocabulary or 151936, "head_dim": 128}
        config = hf.Qwen3MoeConfig(**text)
    with torch.device("meta"):
        model = hf.AutoModelForCausalLM.from_config(config)
    config.architectures = [type(model).__name__]
    config.save_pretrained(folder)
    words = {f"w{index}": index for index in range(text["vocab_size"])}
    tokenizer = Tokenizer(models.WordLevel(words, "w0"))
    hf.PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(folder)

    files: dict[str, Shapes] = {}
    tensors = revert_weight_conversion(model, dict(model.named_parameters()))
    for index, (key, x) in enumerate(tensors.items()):
        file = f"model-{index // TENSORS_PER_FILE:05}.safetensors"
        files.setdefault(file, {})[key] = tuple(x.shape)
    rng = np.random.default_rng(0)
    pool = 0.02 * rng.standard_normal(2 * STRETCH, np.float32)
    for file, shapes in files.items():
        write_file(folder / file, shapes, pool.astype(ml_dtypes.bfloat16), rng)
    # The index comes last, and so tells that the model is complete.
    places = {key: file for file, shapes in files.items() for key in shapes}
    (folder / INDEX).write_text(json.dumps({"metadata": {}, "weight_map": places}))


def main() -> None:
    """Imports the model in another process, and prints what that has taken."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--model", choices=LAYERS, default="gemma3")
    parser.add_argument("--layers", type=int, help="fewer blocks, for a trial")
    parser.add_argument("--vocabulary", type=int, default=0, help="fewer tokens")
    parser.add_argument("--length", default="128", help="as for `diamondc import`")
    options = parser.parse_args()
    shape = options.model, options.layers or LAYERS[options.model], options.vocabulary
    source, to = options.folder / "-".join(map(str, shape)), options.folder / "base"
    if not (source / INDEX).exists():
        # A child's peak starts at its parent's memory, so this process stays small.
        with multiprocessing.Pool(1) as pool:
            pool.apply(write_download, (source, *shape))
    command = [sys.executable, "-m", "diamond.runtime.cli", "import", str(source)]
    start = time.perf_counter()
    child = subprocess.Popen([*command, "--to", str(to), "--length", options.length])
    _, status, usage = os.wait4(child.pid, 0)
    if status:
        sys.exit("the import has failed")
    seconds = time.perf_counter() - start
    size = sum(path.stat().st_size for path in source.iterdir())
    files = [path.stat() for path in to.rglob("*") if path.is_file()]
    new = sum(file.st_size for file in files if file.st_nlink == 1)
    print(f"download: {size / 1e9:.2f} GB, new files: {new / 1e6:.1f} MB")
    print(f"peak memory: {usage.ru_maxrss * 1024 / 1e9:.2f} GB")
    print(f"time: {seconds:.0f} s, processor: {usage.ru_utime + usage.ru_stime:.0f} s")


if __name__ == "__main__":
    main()
