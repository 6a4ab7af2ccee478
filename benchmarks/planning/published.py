"""Sets the step times that Diamond estimates beside those of published runs.

    python -m benchmarks.planning.published [RUN...]

Nothing is run or compiled. Each run is written as the scheme that comes closest to it,
and traced, which takes some seconds. The runs used PyTorch, so a gap may lie in the
cost model or in Diamond's program. The sources are these:

torchtitan   github.com/pytorch/torchtitan: `llama3_h100_202412_torchtitan.md` and
             `asyncTP_llama3_h100_2025-06_torchtitan.md` in `benchmarks/`, with
             `torch.compile`, in bf16, and without asynchronous tensor parallelism. Its
             H100s have slower memory than `h100`, and a limit of 500 W.
INTELLECT-1  arXiv 2412.01152, and `configs/10B/H100.toml` of
             github.com/PrimeIntellect-ai/prime. The row is one site between exchanges.
NeMo         github.com/NVIDIA-NeMo/Automodel: `docs/performance-summary.mdx`, and the
             settings in `examples/llm_benchmark/`. Its router is forced into balance.
LLM Foundry  github.com/mosaicml/llm-foundry: `scripts/train/benchmarking/README.md`.

NVLink is declared as 2,400 Gbit/s, which is two thirds of its nominal rate.
"""

import argparse
import json
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

import diamond
from diamond.compiler.cost.machine import look_up_machine
from diamond.compiler.cost.step_time import estimate_step_time
from diamond.compiler.plan import Plan
from diamond.compiler.program.estimation.estimates import add_work_on
from diamond.runtime.assembly.session import open_session
from diamond.runtime.core.data.options import ReadOptions

H100 = look_up_machine("h100", "bf16")
NVLINK = "link chip = 2400 Gbit/s, 3 us"
ZERO = "zero(stage = 3)"


class Run(NamedTuple):
    """A published run on H100s.

    Attributes:
        title: Its model and layout.
        source: A name from the list above.
        seconds: The published time of a step.
        model: The settings of `transformer`.
        batch: The rows of a step.
        train: Further settings of `train`.
        strategy: What divides the model over the eight devices of a host, if anything.
        num_hosts: The hosts, over which `zero` shards the model.
        base: The `config.json` of a pretrained model.
    """

    title: str
    source: str
    seconds: float
    model: str
    batch: int
    train: str
    strategy: str = ""
    num_hosts: int = 1
    base: dict[str, Any] | None = None


def _write_llama(layers: int, width: int) -> str:
    return f"""layers = {layers}; width = {width}; heads = {width // 128}; kv_heads = 8
        expansion = 3.5; context = 8192; vocabulary = 128_256"""


def _write_mpt(layers: int, width: int, context: int) -> str:
    return f"""layers = {layers}; width = {width}; heads = {width // 128}; mlp = gelu
        expansion = 4; norm = layernorm; positions = learned; tied = true
        context = {context}; vocabulary = 50_368"""


def _describe_lora(name: str, seconds: float, family: str, *sizes: int) -> Run:
    keys = "num_hidden_layers", "hidden_size", "intermediate_size", "vocab_size"
    keys += "num_attention_heads", "num_key_value_heads"
    base = {"model_type": family, "max_position_embeddings": 8192}
    base |= dict(zip(keys, sizes, strict=True))
    # The runs recompute no product.
    train = 'pretrained = "base"; adapt = lora(rank = 16); remat = products'
    train += "; accumulate = 16"
    title = f"LoRA of {name}"
    return Run(title, "NeMo", seconds, "context = 4096", 32, train, base=base)


# Where a source gives tokens a second, the tokens of a step are divided by that figure.
RUNS = {
    "8B": Run(
        "Llama 3 8B, `zero`",
        "torchtitan",
        2 * 8192 / 6667,
        _write_llama(32, 4096),
        16,
        "remat = products",
        ZERO,
    ),
    "70B": Run(
        "Llama 3 70B, `zero` and `tensor`",
        "torchtitan",
        2 * 8192 / 597.3,
        _write_llama(80, 8192),
        512,
        "remat = full",
        "tensor",
        num_hosts=32,
    ),
    # The run reached 41.4 % of the peak while it computed for 96 % of the time. A token
    # takes 75 GFLOP, with attention counted in full.
    "10B": Run(
        "10B, `zero`",
        "INTELLECT-1",
        16 * 8192 * 75e9 / (0.414 / 0.96 * 989e12),
        _write_llama(42, 4096),
        128,
        "remat = block; accumulate = 16",
        ZERO,
    ),
    "lora": _describe_lora(
        "Llama 3 8B", 10.51, "llama", 32, 4096, 14_336, 128_256, 32, 8
    ),
    "mixture": Run(
        "Qwen3-30B-A3B, `expert`",
        "NeMo",
        21.773,
        """layers = 48; width = 2048; heads = 32; kv_heads = 4; head_dim = 128
        qk_norm = true; experts = 128; top_k = 8; expansion = 0.375; context = 4096
        vocabulary = 151_936""",
        512,
        "remat = block; accumulate = 16",
        "expert(experts = 128, top_k = 8, capacity = 1.25)",
    ),
    # The remaining runs had no part in the design of the cost model.
    "8B-tensor": Run(
        "Llama 3 8B, `zero` and `tensor`",
        "torchtitan",
        1.5 * 8192 / 4378,
        _write_llama(32, 4096),
        96,
        "remat = products",
        "tensor",
        num_hosts=8,
    ),
    "qwen-lora": _describe_lora(
        "Qwen2.5 7B", 9.29, "qwen2", 28, 3584, 18_944, 152_064, 28, 4
    ),
    "mpt-7B": Run(
        "MPT 7B, `zero`",
        "LLM Foundry",
        48 * 2048 / 85_144,
        _write_mpt(32, 4096, 2048),
        48,
        "remat = none",
        ZERO,
    ),
    "mpt-30B": Run(
        "MPT 30B, `zero`",
        "LLM Foundry",
        504 * 2048 / 16_022,
        _write_mpt(48, 7168, 2048),
        504,
        "remat = block; accumulate = 21",
        ZERO,
    ),
}


def write_scheme(run: Run) -> str:
    """Returns the text of the scheme that comes closest to a run."""
    axes = [("chip = 8", NVLINK, f"{run.strategy} over chip")] if run.strategy else []
    if run.num_hosts > 1:
        link = "link host = 400 Gbit/s, 10 us"
        axes.insert(0, (f"host = {run.num_hosts}", link, f"{ZERO} over host"))
    mesh, links, strategies = ("; ".join(x[i] for x in axes) for i in range(3))
    layout = f"mesh {{ {mesh} }}; parallelism {{ {strategies} }}" if axes else ""
    return f"""
        model transformer {{ {run.model} }}
        data text {{ batch = {run.batch} }}
        train {{ optimizer = adamw(lr = 3e-4); precision = bf16; {run.train} }}
        hardware {{ device = h100; {links} }}
        {layout}"""


def plan_run(run: Run) -> Plan:
    """Returns the plan of a run's scheme, with the work of a step."""
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder)
        (root / "base").mkdir()
        (root / "base/config.json").write_text(json.dumps(run.base))
        (root / "run.diamond").write_text(write_scheme(run))
        scheme = diamond.load(root / "run.diamond")
        session = open_session(
            scheme, root, engine=None, reading=ReadOptions(lacks_weights=bool(run.base))
        )
        return add_work_on(H100, session.plan, session.task, session.step_shapes)


def format_row(run: Run, plan: Plan) -> str:
    """Returns a run's row of the table, in Markdown."""
    seconds = estimate_step_time(plan, H100).seconds
    times = f"{run.seconds:#.3g} s | {seconds:#.3g} s | {seconds / run.seconds:.2f}"
    return f"| {run.title} | {plan.num_devices} | {run.source} | {times} |"


def main() -> None:
    """Prints the table."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("runs", nargs="*", help=f"any of: {', '.join(RUNS)}")
    names = parser.parse_args().runs or RUNS
    if unknown := set(names) - RUNS.keys():
        parser.error(f"there is no run {min(unknown)}: choose from {', '.join(RUNS)}")
    print("| run | H100s | source | published | estimated | ratio |")
    print("|---" * 6 + "|")
    for name in names:
        print(format_row(RUNS[name], plan_run(RUNS[name])), flush=True)


if __name__ == "__main__":
    main()
