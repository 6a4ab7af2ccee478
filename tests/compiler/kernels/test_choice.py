"""What holds for the tables of all kernels, and where their newer rows are chosen."""

from functools import partial
from types import SimpleNamespace
from unittest import mock

import jax
import pytest

from diamond.compiler.kernels import choice
from diamond.compiler.kernels.cross_entropy.table import LOSS, LossCase
from diamond.compiler.kernels.grouped_matmul.ragged import sort_without_padding
from diamond.compiler.kernels.grouped_matmul.table import EXPERTS, ExpertCase
from diamond.compiler.kernels.quantized_matmul.table import PRODUCTS, ProductCase
from diamond.compiler.kernels.tables import OPERATIONS
from diamond.compiler.kernels.trial import try_kernel
from diamond.compiler.program.kernel_choices import (
    describe_kernels,
    describe_slow_kernel,
)

H100, A100 = "NVIDIA H100", "NVIDIA A100"
LONG = LossCase(2, 2048, 100, is_sharded=False, has_trained_tokens=False)
MIXTURE = ExpertCase(40, 4, 8, 24)
FP8 = ProductCase(64, "fp8")


@pytest.fixture
def choose(monkeypatch):
    def choose(operation, case, setting="", kind=H100):
        monkeypatch.setenv(operation.variable, setting)
        monkeypatch.setattr(choice, "get_manual_device_kind", lambda: kind)
        monkeypatch.setattr(choice, "is_traced_for_cpu", lambda: kind == "cpu")
        return choice.choose(operation, case)

    return choose


@pytest.mark.parametrize("operation", OPERATIONS, ids=lambda x: x.name)
def test_a_table_has_one_trial_for_a_device_and_ends_with_a_row_for_all(operation):
    *others, last = operation.implementations
    # Hosts agree on the last of their rows, which the others could not have tried.
    kinds = [row.kind for row in others if row.kind]
    assert len(set(kinds)) == len(kinds)
    assert all(row.kind for row in others[: len(kinds)])
    assert bool(kinds) == bool(operation.make_trial)
    assert not (
        last.kind or last.find_obstacle(None, "") or last.find_objection(None, None)
    )


@pytest.mark.parametrize(
    ("operation", "case", "setting"),
    [
        (LOSS, LONG, "one_pass"),
        (EXPERTS, MIXTURE, "ragged"),
        (PRODUCTS, FP8, "by_tensor"),
    ],
    ids=["loss", "experts", "products"],
)
def test_a_row_above_the_default_needs_its_setting(choose, operation, case, setting):
    usual, asked = choose(operation, case), choose(operation, case, setting)
    assert (usual.implementation.name, describe_kernels([usual])) == (
        operation.default,
        "",
    )
    assert asked.implementation.name == setting
    assert describe_slow_kernel([usual, asked]) == ""
    assert describe_kernels([asked, asked]) == f"{operation.name}\n  {asked.describe()}"
    with pytest.raises(ValueError, match=f"is 'on': set it to .* or `{setting}`"):
        choose(operation, case, "on")


@pytest.mark.parametrize(
    ("operation", "case", "kind", "reason"),
    [
        (LOSS, LONG._replace(is_sharded=True), "cpu", "split the classes"),
        (LOSS, LONG._replace(has_trained_tokens=True), H100, "`tokens` of `lora`"),
        (EXPERTS, MIXTURE, "cpu", "CPUs have no"),
        (EXPERTS, MIXTURE, A100, "needs an H100"),
        (EXPERTS, MIXTURE, None, "XLA divides"),
        (EXPERTS, MIXTURE._replace(is_bf16=False), H100, "weights in bf16"),
        (EXPERTS, MIXTURE._replace(has_second_derivative=True), H100, "a derivative"),
        (PRODUCTS, FP8._replace(format="int8"), H100, "a scale for each row"),
    ],
)
def test_a_row_that_was_asked_for_says_why_it_is_not_used(
    choose, operation, case, kind, reason
):
    chosen = choose(operation, case, operation.implementations[0].name, kind)
    assert chosen.implementation.name == operation.default
    assert reason in describe_kernels([chosen])
    assert describe_slow_kernel([chosen]).startswith(f"{operation.variable}=")


@pytest.mark.parametrize(
    ("cudnn", "cuda", "is_enough"),
    [(92400, 13030, True), (92399, 13030, False), (92400, 13020, False)],
)
def test_the_grouped_product_needs_recent_libraries(
    monkeypatch, cudnn, cuda, is_enough
):
    versions = SimpleNamespace(
        cudnn_get_version=lambda: cudnn, cuda_runtime_get_version=lambda: cuda
    )
    monkeypatch.setattr("jax._src.lib.cuda_versions", versions)
    objection = EXPERTS.settings["ragged"].find_objection(MIXTURE, jax.devices()[0])
    assert bool(objection) != is_enough


@pytest.mark.parametrize(("other_rank", "name"), [(0, "one_pass"), (1, "blockwise")])
def test_hosts_take_the_last_of_their_rows(choose, monkeypatch, other_rank, name):
    monkeypatch.setattr(choice, "_agreed", {})
    monkeypatch.setattr(jax, "process_count", lambda: 2)
    other = 2 * other_rank + 1
    monkeypatch.setattr(choice, "_find_maxima", lambda _, own: [max(*own, other)])
    mesh = SimpleNamespace(local_devices=[None])
    with mock.patch.object(jax, "clear_caches") as clear_caches:
        choice.agree_on_kernels([choose(LOSS, LONG, "one_pass")], mesh)
    # An evaluation may have another number of examples.
    chosen = choose(LOSS, LONG._replace(num_examples=5), "one_pass")
    assert chosen.implementation.name == name
    assert clear_caches.called == ("process 1" in chosen.reason) == bool(other_rank)


def sort_wrongly(choices, *counts):
    return sort_without_padding(choices + 1, *counts)


def multiply_wrongly(rounding, left, right, numbers):
    return PRODUCTS.implementations[0].function(rounding, right, left, numbers)


@pytest.mark.fast_cases("experts")
@pytest.mark.parametrize(
    ("operation", "case", "wrong"),
    [(EXPERTS, MIXTURE, sort_wrongly), (PRODUCTS, FP8, multiply_wrongly)],
    ids=["experts", "products"],
)
def test_a_trial_passes_only_the_right_function(operation, case, wrong):
    attempt = partial(try_kernel, operation, case=case, device=jax.devices()[0])
    assert attempt(operation.implementations[0].function) == ""
    with pytest.warns(RuntimeWarning, match=f"off by .*; set {operation.variable}="):
        assert attempt(wrong)
