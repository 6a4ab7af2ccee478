"""The estimated share of an H100's peak that compiled steps reach. Nothing is run."""

import json
import sys

import pytest

from benchmarks.large_models import roofline
from diamond.dsl.vocabulary.hardware import ACCELERATORS
from tests.helpers.compilers import run_with_compilers

PROGRAM = """
%body (p: bf16[4096,4096]) -> bf16[4096,4096] {
  %p = bf16[4096,4096]{1,0} parameter(0)
  ROOT %y = bf16[4096,4096]{1,0} dot(%p, %p), lhs_contracting_dims={1}
}

ENTRY %main (x: bf16[4096,4096]) -> bf16[4096,4096] {
  %x = bf16[4096,4096]{1,0} parameter(0)
  %sent = bf16[32768,4096]{1,0} all-gather-start(%x)
  %loop = bf16[4096,4096]{1,0} while(%x), body=%body, {"known_trip_count":{"n":"TRIPS"}}
  ROOT %whole = bf16[32768,4096]{1,0} all-gather-done(%sent)
}
"""
UPDATE = """
%update (rows: u8[16,8388608], row: u8[1,8388608]) -> u8[16,8388608] {
  %rows = u8[16,8388608]{1,0} parameter(0)
  %row = u8[1,8388608]{1,0} parameter(1)
  %zero = s32[] constant(0)
  ROOT %new = u8[16,8388608]{1,0} dynamic-update-slice(%rows, %row, %zero, %zero)
}

ENTRY %main (all: u8[16,8388608], one: u8[1,8388608]) -> u8[16,8388608] {
  %all = u8[16,8388608]{1,0} parameter(0)
  %one = u8[1,8388608]{1,0} parameter(1)
  FUSION
}
"""


def test_a_collective_is_hidden_behind_enough_products():
    short, long = (
        roofline.Schedule(PROGRAM.replace("TRIPS", trips)).estimate_seconds()
        for trips in ("1", "10")
    )
    assert short == pytest.approx(7 * 2 * 4096**2 / roofline.LINK_BYTES)
    assert long == pytest.approx(10 * 2 * 4096**3 / (0.7 * 989e12))
    slower = roofline.Schedule(PROGRAM.replace("TRIPS", "10"), "rtx3090")
    assert slower.estimate_seconds() == pytest.approx(long * 989 / 71)


def test_a_fusion_on_another_stream_costs_what_it_would_on_the_first():
    def estimate(*lines):
        text = UPDATE.replace("FUSION", "\n  ".join(lines))
        return roofline.Schedule(text).estimate_seconds()

    rows, row = "u8[16,8388608]{1,0}", "u8[1,8388608]{1,0}"
    call = "(%all, %one), kind=kLoop, calls=%update"
    apart = estimate(
        f"%begun = (({rows}, {row}), {rows}, u32[]) fusion-start{call}",
        f"ROOT %ended = {rows} fusion-done(%begun)",
    )
    assert apart == estimate(f"ROOT %ended = {rows} fusion{call}")
    # It reads one row and writes one row.
    assert apart == pytest.approx(2 * 8388608 / (0.85 * ACCELERATORS["h100"].bandwidth))


@pytest.mark.slow
@pytest.mark.parametrize(("case", "least"), [("block", 0.40), ("products", 0.48)])
def test_the_8b_shape_on_packed_documents(case, least):
    command = [sys.executable, "-m", "benchmarks.large_models.roofline", case]
    figures = json.loads(run_with_compilers(command, "h100"))
    # No step can be faster than its products, so more would be a fault of the estimate.
    assert least <= figures["share_of_peak"] < 0.7
    # JAX takes three quarters of a GPU's memory, unless it is told otherwise.
    assert figures["gib"] * 2**30 < 0.75 * ACCELERATORS["h100"].memory


@pytest.mark.slow
@pytest.mark.long
def test_fp8_reaches_the_kernels_of_the_8b_shape_and_shortens_its_step():
    cases = "products", "products-fp8"
    command = [sys.executable, "-m", "benchmarks.large_models.roofline", *cases]
    wide, narrow = map(json.loads, run_with_compilers(command, "h100").splitlines())
    assert narrow["in_eight_bits"] > 0.9
    assert narrow["seconds"] <= 0.85 * wide["seconds"]


@pytest.mark.slow
def test_lora_on_a_mixture_of_30b_fits_and_reaches_its_share():
    command = [sys.executable, "-m", "benchmarks.large_models.roofline", "mixture"]
    figures = json.loads(run_with_compilers(command, "h100"))
    assert 0.12 <= figures["share_of_peak"] < 0.7
    # An expert's mean load of 512 rows is padded by one tile of 256.
    assert figures["expert_work"] == pytest.approx(1.5, abs=0.02)
    assert figures["gib"] * 2**30 < 0.75 * ACCELERATORS["h100"].memory


# This prints the formats that reach the kernels of a layer on each of some devices.
LIST_FORMATS = """
import json, sys
import jax
from benchmarks.large_models.roofline import Schedule
from diamond.runtime.base.targets import describe_devices
from diamond.runtime.tools.doctor.eight_bits import _run_layer

for name in sys.argv[1:]:
    sharding = jax.sharding.make_single_device_sharding(describe_devices(name, 1)[0])
    x = jax.ShapeDtypeStruct((1024, 1024), "bfloat16", sharding=sharding)
    for products in ("int8", "fp8"):
        lowered = _run_layer.lower(products, x, x, x)
        text = lowered.compile({"xla_gpu_autotune_level": 0}).as_text()
        print(json.dumps([name, products, [*Schedule(text, name).count_flops()]]))
"""


@pytest.mark.slow
def test_a_format_is_priced_as_faster_just_where_it_reaches_the_kernels():
    command = [sys.executable, "-c", LIST_FORMATS, "a100", "rtx4090", "h100"]
    rows = [*map(json.loads, run_with_compilers(command, "h100").splitlines())]
    assert len(rows) == 6
    for name, products, formats in rows:
        is_faster = ACCELERATORS[name].find_peak_factor(products) > 1
        assert (products in formats) == is_faster, (name, products)
