"""A scheme names a device that this machine does not have."""

import importlib.util
import re
from dataclasses import replace
from types import SimpleNamespace

import jax
import pytest

import diamond
from diamond.compiler.cost.machine import look_up_machine
from diamond.dsl.emit import emit_scheme
from diamond.dsl.load import load_text
from diamond.runtime.base import targets
from diamond.runtime.base.system.extras import format_extra_command
from diamond.runtime.failures import SetupError
from tests.compiler.programs import program_of, scheme_over


def test_the_device_is_stored_and_set_even_beside_an_axis_of_that_name(tmp_path):
    path = tmp_path / "a.diamond"
    path.write_text(
        "model mlp { }\ndata digits { }\nmesh { device = 2 }\n"
        "replicas over device { }\nhardware { link device = 1 Gbit/s }\n"
    )
    scheme = diamond.load(path, "hardware.device=2 Gbit/s, 1 ms")
    assert (scheme.device, scheme.hardware[0].latency) == (None, 0.001)
    scheme = diamond.load("examples/digits.diamond", "hardware.device=v5e")
    assert load_text(emit_scheme(scheme))[0].device == "v5e"
    with pytest.raises(ValueError, match="one of a100, h100, v5e, v6e"):
        diamond.Scheme("a", device="a10")


def test_a_missing_compiler_is_named(monkeypatch):
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    with pytest.raises(
        SetupError, match=f"{re.escape(format_extra_command('tpu'))} jax==.*--devices 8"
    ):
        targets.describe_devices("v6e", 8)


def test_the_verdict_and_other_devices_are_told(monkeypatch):
    monkeypatch.delenv("XLA_CLIENT_MEM_FRACTION", raising=False)
    assert targets.describe_fit("v5e", 10**9, "estimated").startswith("fits on v5e")
    partial = targets.describe_fit("v5e", 10**9, "estimated", is_whole=False)
    assert partial.startswith("may fit on v5e")
    assert "MEM_FRACTION" not in targets.describe_fit("a100", 50 * 2**30, "estimated")
    assert "MEM_FRACTION" not in targets.describe_fit("a100", 70 * 2**30, "estimated")
    assert "takes 90% of the GPU" in targets.describe_fit("a100", 75 * 2**30, "")
    assert targets.describe_mismatch("a100", jax.devices()).endswith("uses cpu")


@pytest.mark.parametrize(
    ("device", "method", "margin"),
    [
        ("rtx4090", "estimated", 2.115),
        ("l4", "estimated", 2),  # A tenth would not hold cuDNN's workspace.
        ("a100", "estimated", 4),
        ("a100", "compiled, not run", 2),
        ("v5e", "estimated", 1.575),
        ("v5e", "compiled, not run", 0),
    ],
)
def test_a_close_fit_is_told_with_its_reasons_and_a_way_out(
    device, method, margin, monkeypatch
):
    monkeypatch.delenv("XLA_CLIENT_MEM_FRACTION", raising=False)
    safe = targets.count_usable_bytes(device) - int(margin * 2**30)
    below, above = (targets.describe_fit(device, safe + x, method) for x in (-9, 9))
    assert "barely" not in below and "`remat = block`" not in below
    assert "`remat = block`" in above
    assert ("but only barely" in above) == above.startswith("fits") == (margin > 0)
    assert ("cuDNN" in above) == (device != "v5e")
    assert ("can be low" in above) == (method == "estimated")


def test_a_mesh_that_does_not_divide_a_slice_of_tpus_is_explained(monkeypatch):
    def refuse(due):
        raise RuntimeError(
            "INTERNAL: RET_CHECK failure (net_util.cc:3355) "
            "total_device_count % num_participants_per_group == 0"
        )

    program = program_of(scheme_over((6, diamond.Synchronous(), diamond.Int8())))
    monkeypatch.setattr(program.executables, "compile_step_parts", refuse)
    with pytest.raises(SetupError, match=r"on 6 chips .* a power of two"):
        targets.count_compiled_bytes(program)


@pytest.mark.parametrize(
    ("name", "kind", "is_other"),
    [
        ("a100", "NVIDIA A100-SXM4-80GB", False),
        ("a100", "NVIDIA RTX A1000", True),
        ("rtx4070", "NVIDIA GeForce RTX 4070", False),
        ("rtx4070", "NVIDIA GeForce RTX 4070 Laptop GPU", True),
        ("rtx4070ti", "NVIDIA GeForce RTX 4070 Ti SUPER", True),
        ("rtx4070tisuper", "NVIDIA GeForce RTX 4070 Ti SUPER", False),
        ("v5e", "TPU v5 lite", False),
        ("v5e", "TPU v5e", False),
        ("v5e", "TPU v5", True),
    ],
)
def test_a_device_is_recognized_by_whole_words(name, kind, is_other):
    note = targets.describe_mismatch(name, [SimpleNamespace(device_kind=kind)])
    assert (note is not None) == is_other


def test_a_run_that_does_not_fit_is_advised_only_what_its_scheme_lacks():
    scheme, _ = load_text(
        "model transformer { }; data text { batch = 8 }; hardware { device = a100 }\n"
        "mesh { gpu = 8 }; parallelism { zero over gpu }; train { remat = products }"
    )
    machine = look_up_machine("a100", "fp32")
    lines = targets.describe_fits(scheme, machine, 2**40, "estimated").splitlines()
    assert lines[1] == "  use `offload = parameters`, or `remat = block`"


def test_a_folded_mesh_is_judged_by_the_devices_that_it_has():
    scheme, _ = load_text(
        "model mlp { }; data digits { batch = 8 }; hardware { device = measured }\n"
        "mesh { site = 2; gpu = 4 }; replicas over site { }; replicas over gpu { }"
    )
    here = replace(look_up_machine("a100", "fp32"), platform="cpu", memory=8 * 2**30)

    def judge(num_bytes, folded_onto):
        return targets.describe_fits(scheme, here, num_bytes, "", True, folded_onto)

    assert judge(2**32, 1).startswith("fits on this machine: 4 GiB of 8 GiB")
    assert "of 4 GiB" in judge(2**32, 4)
    assert "`zero`" in judge(2**40, None)
    assert "`zero`" not in judge(2**40, 1)
