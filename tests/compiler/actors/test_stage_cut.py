"""Each stage holds what it reads and no more, and the cut balances their work."""

import pytest

from diamond.compiler.actors.stages.balance import balance_blocks, weigh_work
from diamond.compiler.actors.stages.cut import StageFunction, cut_model, find_holders
from diamond.compiler.actors.stages.traffic import count_stage_bytes
from diamond.compiler.backend.compat import is_traced_for_cpu
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.runtime.assembly.session import open_joined_session
from tests.helpers.stages import write_scheme


def cut(folder, **settings):
    hosted = find_hosted_pipeline(
        load_text(write_scheme(folder, **settings).replace("fp64", "fp32"))[0]
    )
    session = open_joined_session(hosted, folder)
    arguments = hosted, session.task, session.step_shapes
    return arguments, cut_model(*arguments)


def list_layers(part):
    return sorted(path for path in part.paths if not path.startswith("blocks/"))


def test_a_stage_holds_its_halves_of_two_bottlenecks_and_sends_only_their_values(
    tmp_path,
):
    model = "boundary = bottleneck(width = 2)"
    arguments, parts = cut(tmp_path, layers=3, mesh="stage = 3", model=model)
    assert [list_layers(part) for part in parts] == [
        ["boundaries/0/encoder", "embed"],
        ["boundaries/0/anchors", "boundaries/0/decoder", "boundaries/1/encoder"],
        ["boundaries/1/anchors", "boundaries/1/decoder", "head/kernel", "norm/scale"],
    ]
    assert find_holders(parts) == {}
    one_way = 8 * 8 * 2 * 4  # examples, tokens, values and bytes
    sent = [count_stage_bytes(*arguments, parts, stage)["stage"] for stage in range(3)]
    assert sent == [one_way, 2 * one_way, one_way]
    # On direct routes, the owner of a shared parameter sends each other stage a copy.
    hosted, *others = arguments
    parts = [part._replace(paths=part.paths | {"embed"}) for part in parts]
    relayed, direct = (
        count_stage_bytes(each, *others, parts, 0)["stage"] - one_way
        for each in (hosted, hosted._replace(is_direct=True))
    )
    assert direct == 2 * relayed > 0


def test_a_heavy_tied_head_is_shared_and_displaces_blocks(tmp_path):
    _, parts = cut(tmp_path, layers=8, model="tied = true")
    assert find_holders(parts) == {"embed": [0, 1]}
    assert len(parts[0].blocks) > len(parts[1].blocks)
    assert [index for part in parts for index in part.blocks] == list(range(8))


@pytest.mark.parametrize(
    ("even", "head", "every", "expected"),
    [
        ((8, 8, 8, 8), 2.4, 1, (8, 8, 8, 8)),
        ((8, 8, 8, 8), 40, 1, (11, 10, 10, 1)),
        ((8, 8, 8, 8), 40, 8, (8, 8, 8, 8)),
        ((4, 3), 9, 2, (6, 1)),
        ((8, 8), 0, 1, (7, 9)),
    ],
)
def test_the_cut_spares_the_busiest_stage(even, head, every, expected):
    assert balance_blocks(even, weigh_work(len(even), head), every) == expected


def count_blocks(folder, *devices, train=""):
    """Returns the cut of 13 blocks for GPUs with these bytes and relative speeds."""
    gpus = (
        f"gpu(memory = {size} B, tflops = {speed}, bandwidth = {speed} GB/s)"
        for size, speed in devices
    )
    more = f"hardware {{ device = [{', '.join(gpus)}] }}"
    _, parts = cut(folder, layers=13, mesh="stage = 3", train=train, more=more)
    return [len(part.blocks) for part in parts]


def test_a_fast_device_gets_more_blocks_as_far_as_they_fit(tmp_path):
    slow, train = (1e9, 1), "remat = block"
    assert count_blocks(tmp_path, slow, (1e9, 4.5), slow, train=train) == [2, 9, 2]
    assert count_blocks(tmp_path, slow, (1e3, 4.5), slow, train=train) == [6, 1, 6]


def test_a_machine_with_a_gpu_counts_the_work_as_one_without(tmp_path, monkeypatch):
    seen = []

    def apply_block(*arguments):
        seen.append(is_traced_for_cpu())
        raise KeyError

    monkeypatch.setattr("jax.default_backend", lambda: "gpu")
    monkeypatch.setattr(StageFunction, "apply_block", apply_block)
    with pytest.raises(KeyError):
        cut(tmp_path)
    assert seen == [True]
