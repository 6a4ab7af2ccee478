"""The certificate under XLA's compilers for CPUs, GPUs and TPUs. Nothing is run."""

import json
import sys

import pytest

from diamond.dsl.vocabulary.hardware import ACCELERATORS
from tests.helpers import compilers

each_accelerator = pytest.mark.parametrize("device", ["a100", "v5e"])


@pytest.mark.slow
@pytest.mark.sweep(count=24)
@each_accelerator
def test_examples_and_drawn_schemes_certify(device: str, deal) -> None:
    cases = deal(compilers.list_schemes(device))
    verdicts = compilers.certify(device, cases)
    assert list(verdicts) == cases
    assert {c: v for c, v in verdicts.items() if not v.startswith("certified")} == {}


@pytest.mark.slow
@pytest.mark.parametrize("device", ["cpu", "a100", "v5e"])
def test_an_extra_a_missing_and_a_widened_collective_fail(device: str) -> None:
    cases = [f"fault/{fault}" for fault in ("none", *compilers.FAULTS)]
    faultless, *verdicts = compilers.certify(device, cases).values()
    assert faultless.startswith("certified")
    assert ("the TPU's compiler replaces" in faultless) == (device == "v5e")
    for verdict, exchange in zip(verdicts, compilers.FAULTS.values(), strict=True):
        assert verdict.startswith(f"refused: exchange `{exchange}`")


@pytest.mark.slow
@each_accelerator
def test_the_command_certifies_for_the_device_of_a_scheme(device: str) -> None:
    command = [sys.executable, "-m", "diamond.runtime.cli", "explain"]
    command += ["examples/digits.diamond", "--certify"]
    command += ["--set", f"hardware.device={device}", "--format", "json"]
    report = json.loads(compilers.run_with_compilers(command, device))
    assert report["device"]["name"] == device
    assert report["device"]["fits"]
    assert report["certificate"]


@pytest.mark.slow
def test_a_tpu_s_memory_is_the_figure_by_which_its_compiler_refuses() -> None:
    code = "from tests.helpers.compilers import fill_device; fill_device('v5e')"
    output = compilers.run_with_compilers([sys.executable, "-c", code], "v5e")
    below, above = json.loads(output)
    assert 0 <= ACCELERATORS["v5e"].memory - below < 2**30
    assert above is None
