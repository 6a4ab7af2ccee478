"""What it costs to open a corpus and to read batches from it.

It is no part of `make bench`, since it writes two gigabytes. Run it by itself:
`python -m benchmarks.data.corpus`. The text is the source of Python's standard library,
and the tokenizer is learned from it, unless `--tokenizer` names a `tokenizer.json`.
"""

import argparse
import json
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import pyarrow as pa
import tokenizers

import diamond
from benchmarks.common.interleave import compared
from diamond.runtime.core.data.corpus.default_text import read_standard_library

DOCUMENT_CHARACTERS, CONTEXT, BATCH = 4000, 2048, 64
MEGABYTE = 10**6


def list_documents() -> list[str]:
    """Returns 8 MiB of documents, of about the length of web pages."""
    text = read_standard_library().tobytes().decode(errors="ignore")
    starts = range(0, len(text), DOCUMENT_CHARACTERS)
    return [text[start : start + DOCUMENT_CHARACTERS] for start in starts]


def open_corpus(root: Path, files: str, context: int = CONTEXT, **settings: str):
    """Opens a corpus as a user's program does."""
    data = diamond.Text(BATCH, files, **settings)
    scheme = diamond.Scheme("corpus", diamond.Transformer(context=context), data)
    return diamond.open_data(scheme, root)


def compare_first_start(root: Path, tokenizer_file: Path | None) -> None:
    """Prints the processor time of a first start over that of `tokenizers` alone."""
    documents, path = list_documents(), root / "tokenizer.json"
    if tokenizer_file:
        shutil.copy(tokenizer_file, path)
    else:
        learned = tokenizers.ByteLevelBPETokenizer()
        options = {"special_tokens": ["<|endoftext|>"], "show_progress": False}
        learned.train_from_iterator(documents, vocab_size=16_000, **options)
        learned.save(str(path))
    documents *= 2
    lines = "".join(json.dumps({"text": text}) + "\n" for text in documents)
    with pa.output_stream(root / "a.jsonl.zst") as file:
        file.write(lines.encode())
    cores = []

    def ours() -> float:
        shutil.rmtree(root / ".diamond", ignore_errors=True)
        start, used = time.perf_counter(), time.process_time()
        open_corpus(root, "*.zst", tokenizer=path.name, separator="<|endoftext|>")
        used = time.process_time() - used
        cores.append(used / (time.perf_counter() - start))
        return used

    def theirs() -> float:
        used = time.process_time()
        tokenizer = tokenizers.Tokenizer.from_file(str(path))
        for start in range(0, len(documents), 256):
            part = documents[start : start + 256]
            tokenizer.encode_batch_fast(part, add_special_tokens=False)
        return time.process_time() - used

    ratio = compared(ours, theirs, pairs=5)
    print(
        f"a first start takes {ratio.median:.2f} ({ratio.low:.2f} to {ratio.high:.2f}) "
        f"of the processor time of `tokenizers` alone, {ratio.ours:.1f} s against "
        f"{ratio.theirs:.1f} s, and keeps {np.median(cores):.2f} cores busy"
    )


def measure_start(root: Path, files: str) -> None:
    """Opens a corpus in this process, reads from a late step, and prints the costs."""
    imports = time.process_time()
    data = open_corpus(root, files)
    data.batch_at(10**6)
    opening, rates = time.process_time() - imports, []
    for each, context in ((data, CONTEXT), (open_corpus(root, files, 128), 128)):
        used = time.process_time()
        for step in range(10**6, 10**6 + 200):
            each.batch_at(step)
        rates.append(200 * BATCH * context / (time.process_time() - used) / 1e6)
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1000
    print(
        f"{opening:5.1f} processor s after {imports:.1f} s of imports, "
        f"peak {peak:.0f} MB; "
        f"{rates[0]:.0f} M tokens/s in rows of {CONTEXT}, "
        f"{rates[1]:.0f} M in rows of 128"
    )


def write_corpora(root: Path) -> dict[str, str]:
    """Writes text and sparse files of tokens, and returns each corpus's pattern."""
    lines = [json.dumps({"text": text}) + "\n" for text in list_documents()]
    block = "".join(lines).encode()
    for index in range(20):
        with (root / f"{index:02}.jsonl").open("wb") as file:
            file.write(b'{"text": "Shard %d"}\n' % index)
            file.writelines([block] * -(-50 * MEGABYTE // len(block)))
        with (root / f"{index:02}.bin").open("wb") as file:
            file.write(np.arange(50_000, dtype="<u2").tobytes())
            file.truncate(1000 * MEGABYTE)
    return {
        "100 MB of text": "0[01].jsonl",
        "1 GB of text": "*.jsonl",
        "20 GB of tokens": "*.bin",
    }


def main() -> None:
    """Prints a line for each measurement."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tokenizer", type=Path, help="a published tokenizer.json")
    parser.add_argument("--open", nargs=2, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.open:
        measure_start(Path(arguments.open[0]), arguments.open[1])
        return
    with tempfile.TemporaryDirectory() as folder:
        for name, files in write_corpora(Path(folder)).items():
            shutil.rmtree(Path(folder, ".diamond"), ignore_errors=True)
            for start in ("first", "second"):
                print(f"{name + ',':16} {start:6} start: ", end="", flush=True)
                # Each start has a process of its own, for its peak of memory.
                command = [
                    sys.executable,
                    "-W",
                    "ignore",
                    "-m",
                    "benchmarks.data.corpus",
                ]
                subprocess.run([*command, "--open", folder, files], check=True)
        compare_first_start(Path(folder), arguments.tokenizer)


if __name__ == "__main__":
    main()
