"""Training steps of real shapes, on random weights and tokens."""

import re
from pathlib import Path
from typing import NamedTuple

import numpy as np


class Job(NamedTuple):
    """The settings of a scheme for one GPU.

    A job that `varies` another is timed beside that one, and not beside PyTorch.
    """

    model: str
    vocabulary: int
    context: int
    batch: int
    train: str = "precision = bf16"
    is_packed: bool = False
    optimizer: str = "adamw(lr = 1e-4, weight_decay = 0.01)"
    num_replicas: int = 1
    varies: str = ""


_GPT2 = Job(
    "layers = 12; width = 768; heads = 12; tied = true; mlp = gelu; expansion = 4;"
    "positions = learned; norm = layernorm; bias = all",
    vocabulary=50304,
    context=1024,
    batch=32,
)
_SMALL = Job(
    "layers = 6; width = 256; heads = 4; expansion = 4; tied = false",
    vocabulary=8192,
    context=256,
    batch=256,
)
_WIDTH_OF_8B = "width = 4096; heads = 32; kv_heads = 8; expansion = 3.5; tied = false"
# Six blocks of Llama 3 8B, with a head that keeps about its share of the work.
_SLICE = Job(f"layers = 6; {_WIDTH_OF_8B}", vocabulary=32000, context=8192, batch=2)
_8B = Job(f"layers = 32; {_WIDTH_OF_8B}", vocabulary=128256, context=2048, batch=4)
_LORA = "precision = bf16; remat = block; adapt = lora(rank = 16, base = {})"
JOBS = {
    "small": _SMALL,
    "small_diloco": _SMALL._replace(num_replicas=32),
    "gpt2": _GPT2,
    "gpt2_fp32": _GPT2._replace(train="precision = fp32"),
    # `nesterov` would also change AdamW, and PyTorch has no fused kernel for that.
    "gpt2_muon": _GPT2._replace(optimizer="muon(lr = 1e-3, nesterov = false)"),
    "gpt2_diloco": _GPT2._replace(batch=64, num_replicas=8),
    "1b": Job(
        "layers = 16; width = 2048; heads = 32; kv_heads = 8; expansion = 4;"
        "tied = true",
        vocabulary=128256,
        context=4096,
        batch=4,
    ),
    "slice": _SLICE,
    "slice_packed": _SLICE._replace(is_packed=True),
    "slice_fp8": _SLICE._replace(
        train="precision = bf16; products = fp8", varies="slice"
    ),
    "slice_int8": _SLICE._replace(
        train="precision = bf16; products = int8", varies="slice"
    ),
    # Three blocks of Qwen3-30B-A3B.
    "mixture": Job(
        "layers = 3; width = 2048; heads = 32; kv_heads = 4; head_dim = 128;"
        "expansion = 0.375; experts = 128; top_k = 8; tied = false",
        vocabulary=16384,
        context=4096,
        batch=4,
    ),
    "lora": _8B._replace(train=_LORA.format("bf16")),
    "lora_nf4": _8B._replace(train=_LORA.format("nf4"), varies="lora"),
    "lora_nf4_int8": _8B._replace(
        train=_LORA.format("nf4") + "; products = int8", varies="lora"
    ),
}
# The cost model's rates are not fitted to these, so they show how well it predicts.
HELD_OUT = ("1b", "lora_nf4")
DOCUMENT_TOKENS = 1000
SEPARATOR, CLIP, LOCAL_STEPS = 0, 1.0, 4


def shrink(job: Job) -> Job:
    """Returns a job of the same form that a CPU can run."""
    sizes = {"layers": 2, "width": 64, "heads": 4, "kv_heads": 2, "head_dim": 16}
    sizes |= {"experts": 4, "top_k": 2}
    model = re.sub(
        r"(\w+) = ([\d.]+)", lambda x: f"{x[1]} = {sizes.get(x[1], 2)}", job.model
    )
    num_replicas = min(job.num_replicas, 2)
    return job._replace(
        model=model, vocabulary=320, context=32, batch=4, num_replicas=num_replicas
    )


def write_job(job: Job, folder: Path) -> Path:
    """Writes a job's tokens and its scheme, and returns the scheme's path."""
    rng = np.random.default_rng(0)
    tokens = rng.integers(1, job.vocabulary, 40 * job.batch * job.context, np.uint32)
    if job.is_packed:
        length = min(DOCUMENT_TOKENS, job.context // 4)
        tokens[rng.random(len(tokens)) < 1 / length] = SEPARATOR
    np.save(folder / "tokens.npy", tokens)
    replicas = f"""
mesh {{ site = {job.num_replicas} }}
replicas over site {{ consistency = local(every = {LOCAL_STEPS}) }}
"""
    path = folder / "job.diamond"
    path.write_text(f"""
model transformer {{
  {job.model}; vocabulary = {job.vocabulary}; context = {job.context}
}}
data text {{
  files = "tokens.npy"; batch = {job.batch}
  {f"separator = {SEPARATOR}" * job.is_packed}
}}
train {{ optimizer = {job.optimizer}; clip = {CLIP}; {job.train} }}
{replicas if job.num_replicas > 1 else ""}
""")
    return path
