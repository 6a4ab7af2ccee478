"""`explain` states the memory of each program of a run, and none is needlessly large.

The figures for H100s come from XLA's compiler. Nothing runs on them.
"""

import json
import math
import re
import sys

import jax
import numpy as np
import pytest
from click.testing import CliRunner

import diamond
from diamond.compiler.backend.compat import get_compiler_options
from diamond.compiler.program.estimation.estimates import add_activation_memory
from diamond.compiler.program.executables import add_shardings
from diamond.compiler.program.footprints import HeldOut
from diamond.compiler.program.peak_memory import estimate_peaks
from diamond.compiler.step import lower
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Pipeline, Tensor
from diamond.runtime.base import targets
from diamond.runtime.cli.commands.explain import explain
from diamond.runtime.core.models import initial_noise
from tests.helpers import compilers
from tests.helpers.pipelines import piped, piped_program

# With smoothing, an ensemble's loss needs all logits, which its steps never hold.
LONG = """
model transformer {
  layers = 1; width = 8; heads = 1
  context = 4096; vocabulary = 8192
}
data text { batch = 4 }
train { accumulate = 2; loss = cross_entropy(smoothing = %s) }
mesh { member = 2 }
parallelism { ensemble over member }
"""
LLAMA_8B = """
model transformer {
  layers = 32; width = 4096; heads = 32; kv_heads = 8; expansion = 3.5
  context = 8192; vocabulary = 128256
}
data text { batch = %d }
train { optimizer = adamw(lr = 3e-4); precision = bf16; remat = block; %s }
%s
"""
ZERO = "mesh { chip = 8 }\nparallelism { zero(stage = 3) over chip }"
STAGES = """
mesh { stage = 4; chip = 2 }
parallelism { pipeline(microbatches = 8) over stage; tensor over chip }
"""
LARGE = {
    "zero": LLAMA_8B % (8, "", ZERO),
    "accumulate": LLAMA_8B % (512, "accumulate = 64", ZERO),
    "stages": LLAMA_8B % (8, "metrics = [perplexity]", STAGES),
    "lora": LLAMA_8B % (16, "accumulate = 2; adapt = lora(rank = 8)", ZERO),
}


def estimate(text, num_held_out=16):
    program = diamond.compile(load_text(text)[0])
    task, shapes = program.task, program.executables.batch_shapes
    plan = add_activation_memory(program.plan, task, shapes)
    return estimate_peaks(plan, task, shapes, HeldOut(num_held_out))


def test_an_evaluation_is_the_largest_program_only_if_it_keeps_all_logits():
    logits = 4096 * 8192 * 4
    plain, smoothed = estimate(LONG % 0), estimate(LONG % 0.1)
    assert plain["initializing"] < plain["evaluating"] < plain["step"] < logits
    assert smoothed["evaluating"] > logits


@pytest.mark.slow
def test_the_command_states_the_largest_program(tmp_path):
    path = tmp_path / "long.diamond"
    path.write_text(LONG % 0.1)

    def run(*options):
        result = CliRunner().invoke(explain, [str(path), *options])
        assert result.exit_code == 0, result.output
        return result.stdout

    report = json.loads(run("--certify", "--format", "json"))["peak_memory"]
    for method in ("estimated", "compiled"):
        assert list(report[method]["bytes"]) == ["initializing", "step", "evaluating"]
        assert report[method]["largest"] == "evaluating"
    text = run("--certify", "--show=memory")
    assert len(re.findall(r"evaluating .* the largest", text)) == 2
    text = run("--set", "hardware.device=h100", "--show=memory")
    assert "activations of an evaluation" in text
    [size] = re.findall(r"evaluating +(\S+ \S+) +the largest", text)
    assert f"fits on h100: {size} of" in text


@pytest.mark.slow
@pytest.mark.parametrize("train", ["", "adapt = lora(rank = 2)"], ids=["all", "lora"])
def test_the_command_counts_the_loading_of_pretrained_weights(tmp_path, train):
    text = """
        model transformer { layers = 1; width = 32; heads = 2; context = 8 }
        data text { batch = 2 }
        train { steps = 1; %s }
    """
    diamond.run(load_text(text % "")[0], tmp_path / "run")
    weights = tmp_path / "weights.safetensors"
    num_parameters = diamond.export(tmp_path / "run", weights)
    path = tmp_path / "tune.diamond"
    path.write_text(text % f'pretrained = "{weights.name}"; {train}')
    result = CliRunner().invoke(explain, [str(path), "--certify", "--format", "json"])
    assert result.exit_code == 0, result.output
    for report in json.loads(result.stdout)["peak_memory"].values():
        assert list(report["bytes"]) == ["loading", "step", "evaluating"]
        assert report["bytes"]["loading"] >= 4 * num_parameters


@pytest.mark.slow
def test_a_stage_samples_only_its_share_of_a_large_model(monkeypatch):
    monkeypatch.setattr(initial_noise, "MAX_VECTOR_SIZE", 0)
    model = diamond.Transformer(layers=4, width=64, heads=2, context=8)
    scheme = piped(Pipeline(), 4, ("chip", 2, Tensor()), model=model, precision="fp32")

    def sample():
        init = piped_program(scheme).executables.initializer._init_params
        sizes = init.lower(jax.random.key(0)).compile().memory_analysis()
        return sizes.temp_size_in_bytes, jax.tree.leaves(init(jax.random.key(0)))

    whole, expected = sample()
    monkeypatch.setattr(lower, "MAX_WHOLE_SAMPLE", 0)
    share, actual = sample()
    assert share < whole / 4
    for ours, theirs in zip(actual, expected, strict=True):
        np.testing.assert_array_equal(ours, theirs)


def count_product_flops(text):
    """Returns the FLOPs of the matrix products in a program and its loops."""
    bodies = dict(re.findall(r"^(?:ENTRY )?%(\S+) .*\{\n((?:.+\n)*?)\}", text, re.M))

    def count(name):
        shapes = re.findall(r"%(\S+) = \(?\w+\[([\d,]*)\]", bodies[name])
        shapes = {key: [int(n) for n in x.split(",") if n] for key, x in shapes}
        total = 0
        for line in bodies[name].splitlines():
            if dims := re.search(r'lhs_contracting_dim\w*"?[=:][{\[](.*?)[}\]]', line):
                result, left = (shapes[x] for x in re.findall(r"%([\w.-]+)", line)[:2])
                depth = math.prod(left[int(d)] for d in re.findall(r"\d+", dims[1]))
                total += 2 * math.prod(result) * depth
            trips = re.search(r'known_trip_count":\{"n":"(\d+)', line)
            # Of the branches of a conditional, the most costly one counts.
            called = [x for x in re.findall(r"%([\w.-]+)", line)[1:] if x in bodies]
            total += max(map(count, called), default=0) * int(trips[1] if trips else 1)
        return total

    return count(re.search(r"^ENTRY %(\S+)", text, re.M)[1])


def compile_large(name):
    """Returns the program for 8 H100s, its compiled step and its evaluation."""
    devices = targets.describe_devices("h100", 8)
    program = diamond.compile(load_text(LARGE[name])[0], devices=devices)
    executables, specs = program.executables, program.executables._context.specs
    params = add_shardings(
        program.task.abstract_params(), specs.one_replica, program.mesh
    )
    batch = add_shardings(
        dict(executables.batch_shapes), specs.eval_batch, program.mesh
    )
    lowered = executables.measure.lower(params, batch)
    evaluation = lowered.compile(get_compiler_options(program.mesh, lowered))
    return program, executables.compile_step(frozenset()), evaluation


def print_costs(name):
    program, *compiled = compile_large(name)
    flops = [count_product_flops(each.as_text()) for each in compiled]
    print(json.dumps([flops, targets.count_compiled_peaks(program, HeldOut(100))]))


@pytest.mark.slow
@pytest.mark.parametrize("name", LARGE)
def test_the_step_is_the_largest_program_of_the_8b_shape(name):
    code = f"from {__name__} import print_costs; print_costs({name!r})"
    output = compilers.run_with_compilers([sys.executable, "-c", code], "h100")
    (step, evaluation), peaks = json.loads(output)
    # A forward pass is a third of a step at most, and a quarter if it is recomputed.
    assert 0.15 * step < evaluation < 0.4 * step
    assert max(peaks["initializing"], peaks["evaluating"]) <= peaks["step"]
