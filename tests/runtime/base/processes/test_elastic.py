import pytest

from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import (
    Axis,
    Digits,
    Gossip,
    Mlp,
    ParameterServer,
    Replicas,
    Scheme,
)
from diamond.runtime.base.processes.elastic import find_elastic_mesh
from diamond.runtime.core.checkpoints.compatibility import list_reshardable_axes
from diamond.runtime.failures import SetupError


def scheme(size=4, batch=48, **fields):
    return Scheme(
        "tiny",
        model=Mlp(width=8),
        data=Digits(batch=batch),
        mesh=(Axis("host", size), Axis("chip", 2)),
        replicas=(Replicas("host", **fields), Replicas("chip")),
    )


@pytest.mark.parametrize(
    ("size", "batch", "least", "most", "sizes"),
    [
        (4, 48, 2, 4, {2: 2, 3: 3, 4: 4}),
        (4, 32, 2, 4, {2: 2, 4: 4}),  # 32 examples cannot be cut into 3 x 2
        (4, 48, 1, 2, {1: 2, 2: 4}),
        (2, 48, 2, 4, {2: 1, 4: 2}),  # four hosts are half a copy each
    ],
)
def test_the_numbers_of_hosts_that_go(size, batch, least, most, sizes):
    elastic = find_elastic_mesh(scheme(size, batch), least, most)
    assert (elastic.axis, elastic.axis_sizes) == ("host", sizes)


def test_the_largest_number_among_those_that_are_left():
    elastic = find_elastic_mesh(scheme(batch=32), 2, 4)
    assert [elastic.count_usable_hosts(hosts) for hosts in (1, 2, 3, 4)] == [
        None,
        2,
        2,
        4,
    ]


def test_what_cannot_be_divided_is_refused_with_the_numbers_that_go():
    with pytest.raises(SetupError) as refused:
        find_elastic_mesh(scheme(batch=32), 3, 4)
    assert str(refused.value) == (
        "the scheme cannot run on 3 of 4 hosts: a batch of 32 cannot be split into 6 "
        "equal shards (host 3 x chip 2); it can run on 1, 2 or 4"
    )
    with pytest.raises(SetupError, match="3/4 of `host = 2` is not a whole number"):
        find_elastic_mesh(scheme(size=2), 3, 4)


def test_so_is_what_a_topology_does_not_take():
    cube = scheme(centralization=Gossip(topology="hypercube"))
    assert list(find_elastic_mesh(cube, 2, 4).axis_sizes) == [2, 4]


def test_copies_that_keep_what_no_other_has_must_stay():
    with pytest.raises(SetupError, match="with a parameter server"):
        find_elastic_mesh(scheme(centralization=ParameterServer()), 2, 4)


def find_sizes(text):
    written = load_text(f"mesh {{ host = 3; chip = 2 }}; {text}")[0]
    return find_elastic_mesh(written, 2, 3, list_reshardable_axes(written)).axis_sizes


def test_shards_come_and_go_unless_they_decide_the_result():
    assert find_sizes("parallelism { zero over host, chip }") == {2: 2, 3: 3}
    for text in (
        "parallelism { pipeline(microbatches = 2) over host; zero over chip }",
        "parallelism { zero over host; expert(experts = 2) over chip }",
        "parallelism { zero over host, chip }\n"
        "train { privacy = private(epsilon = 8) }",
    ):
        with pytest.raises(SetupError, match="`host`, the outermost axis, needs"):
            find_sizes(text)
