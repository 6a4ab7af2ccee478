import dataclasses

import pytest

from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import (
    Asynchronous,
    Axis,
    Call,
    Delays,
    Digits,
    Int8,
    Link,
    Local,
    Mlp,
    Replicas,
    Scheduled,
    Scheme,
    Synchronous,
    Train,
)
from diamond.dsl.vocabulary.hardware import Price
from diamond.runtime.core.checkpoints.compatibility import (
    check_identity,
    find_resized_axis,
    match_digests,
    note_changes,
)
from diamond.runtime.core.checkpoints.identity import describe_run, describe_settings
from diamond.runtime.core.data.dataset import Fingerprint
from diamond.runtime.failures import SetupError

SCHEME = Scheme(
    "tiny",
    model=Mlp(width=8),
    data=Digits(batch=32),
    train=Train(steps=10),
    mesh=(Axis("site", 2), Axis("host", 2)),
    replicas=(
        Replicas("site", consistency=Local(every=5)),
        Replicas("host", compression=Int8()),
    ),
)

DATA = {"data contents": "00"}


def changed(**fields):
    return dataclasses.replace(SCHEME, **fields)


def train(**fields):
    return changed(train=dataclasses.replace(SCHEME.train, **fields))


def over_site(**fields):
    site = dataclasses.replace(SCHEME.replicas[0], **fields)
    return changed(replicas=(site, SCHEME.replicas[1]))


HARMLESS = {
    "evaluate": train(evaluate=5),
    "checkpoint": train(checkpoint=5),
    "name": changed(name="other"),
    "hardware": changed(hardware=(Link("site", 1e9),)),
    "prices": changed(price=Price(2.1, "USD"), device="measured"),
}

HARMFUL = {
    "model": changed(model=Mlp(width=9)),
    "data": changed(data=Digits(batch=64)),
    "train.seed": train(seed=1),
    "train.precision": train(precision="fp64"),
    "train.clip": train(clip=1.0),
    "train.optimizer": train(optimizer=Call("sgd", (("learning_rate", 0.1),))),
    "mesh": changed(mesh=(Axis("site", 2), Axis("host", 4))),
    "replicas over site: consistency": over_site(consistency=Local(every=4)),
    "replicas over site: compression": over_site(
        compression=Scheduled(((Int8(), 5), (Int8(block=8), None)))
    ),
}


def held_against(now):
    return differences(describe_run(SCHEME, "mesh", DATA), now)


def differences(saved, now):
    notes = []
    check_identity(saved, now)
    note_changes(saved, now, notes.append)
    return notes


@pytest.mark.parametrize("name", HARMLESS)
def test_what_does_not_touch_the_numbers_may_change(name):
    assert held_against(describe_run(HARMLESS[name], "mesh", DATA)) == []


def test_training_may_become_longer_and_schedules_with_it():
    rate = Call("warmup_cosine", (("peak", 0.1), ("warmup", 2)))
    optimizer = Call("adam", (("learning_rate", rate),))
    saved, now = (
        describe_run(train(steps=steps, optimizer=optimizer), "mesh", DATA)
        for steps in (10, 20)
    )
    (note,) = differences(saved, now)
    assert note.startswith("train.steps changed from 10 to 20: `warmup_cosine` will")


def test_without_such_a_schedule_there_is_nothing_to_tell():
    assert held_against(describe_run(train(steps=20), "mesh", DATA)) == []


def test_an_optimizer_may_spell_its_defaults_out():
    given = Call("adam", (("b1", 0.9), ("lr", 1e-3), ("nesterov", False)))
    assert held_against(describe_run(train(optimizer=given), "mesh", DATA)) == []
    with pytest.raises(SetupError, match=r"now adam\(b1 = 0.8, lr = 0.001\)"):
        other = Call("adam", (("b1", 0.8), ("lr", 1e-3)))
        held_against(describe_run(train(optimizer=other), "mesh", DATA))


@pytest.mark.parametrize("name", HARMFUL)
def test_anything_else_is_refused_by_its_field(name):
    with pytest.raises(SetupError) as error:
        held_against(describe_run(HARMFUL[name], "mesh", DATA))
    lines = str(error.value).splitlines()
    assert [line.split(": saved ")[0].strip() for line in lines[1:-1]] == [name]


MESHES = {
    "fewer": (Axis("site", 1), Axis("host", 2)),
    "more": (Axis("site", 3), Axis("host", 2)),
}


@pytest.mark.parametrize("name", MESHES)
def test_replicas_of_the_outermost_axis_come_and_go_where_they_may(name):
    saved = describe_run(SCHEME, "mesh", DATA)
    now = describe_run(changed(mesh=MESHES[name]), "mesh", DATA)
    check_identity(saved, now, may_resize=True)
    assert find_resized_axis(saved, now) == "site"
    with pytest.raises(SetupError, match="new replica count with --resize"):
        check_identity(saved, now)


@pytest.mark.parametrize("name", HARMFUL)
def test_nothing_else_changes_with_them(name):
    saved, now = (describe_run(each, "mesh", DATA) for each in (SCHEME, HARMFUL[name]))
    with pytest.raises(SetupError, match=name):
        check_identity(saved, now, may_resize=True)


def test_the_difference_is_written_as_the_language_writes_it():
    with pytest.raises(SetupError) as error:
        held_against(describe_run(over_site(consistency=Synchronous()), "mesh", DATA))
    assert "saved local(every = 5), now synchronous" in str(error.value)


def test_an_axis_that_was_mere_layout_shows_only_what_changed():
    saved, now = (
        describe_run(changed(mesh=SCHEME.mesh[1:], replicas=(block,)), "mesh", DATA)
        for block in (Replicas("host"), SCHEME.replicas[1])
    )
    assert check_identity(saved, now, may_change=True) == [
        "replicas over host: compression: saved none, now int8"
    ]


def test_another_engine_and_other_data_are_refused():
    with pytest.raises(SetupError, match="engine: saved mesh, now reference"):
        held_against(describe_run(SCHEME, "reference", DATA))
    with pytest.raises(SetupError, match="data contents: saved 00, now 01"):
        held_against(describe_run(SCHEME, "mesh", {"data contents": "01"}))


def test_digests_are_shown_by_their_beginnings():
    saved, now = (describe_run(SCHEME, "mesh", {"data contents": x * 64}) for x in "ab")
    with pytest.raises(SetupError, match=r"saved a{12}\.\.\., now b{12}\.\.\."):
        check_identity(saved, now)


def test_a_file_that_changed_is_named():
    before, after = ({**ORIGIN.digests, "data contents of y.npy": y} for y in "23")
    saved = describe_run(SCHEME, "mesh", before)
    with pytest.raises(SetupError) as error:
        check_identity(saved, describe_run(SCHEME, "mesh", after))
    head, _, tail = str(error.value).splitlines()
    assert head == "`y.npy` has changed since this run began:"
    assert tail.startswith("resume with the original data, choose another output")
    assert "or accept the change with --change" in tail


def test_other_versions_are_told():
    now = describe_run(SCHEME, "mesh", DATA)
    now["versions"] = {**now["versions"], "jax": "99"}
    head, line = held_against(now)
    assert "different versions" in head
    assert line.endswith("now 99")


ORIGIN = Fingerprint({"data contents of x.npy": "1", "data contents of y.npy": "2"})


@pytest.mark.parametrize("odd", ["text", ["a"], None, 1])
def test_a_description_of_odd_types_is_another_scheme(odd):
    saved = match_digests({"fields": odd}, Fingerprint(DATA))
    with pytest.raises(SetupError, match="a different scheme"):
        check_identity(saved, describe_run(SCHEME, "mesh", DATA))


@pytest.mark.parametrize("name", [*HARMFUL, "evaluate", "checkpoint"])
def test_processes_must_share_all_that_they_do_together(name):
    other = {**HARMLESS, **HARMFUL}[name]
    one, two = (describe_settings(each, ORIGIN) for each in (SCHEME, other))
    assert one != two
    assert {"jax", "diamondc", "data contents of x.npy"} < set(one)


def test_processes_may_tell_links_apart():
    assert describe_settings(HARMLESS["hardware"], ORIGIN) == describe_settings(
        SCHEME, ORIGIN
    )


def test_a_run_goes_on_that_called_the_distribution_of_delays_their_law():
    late = Asynchronous(delays=Delays("geometric", mean=2.0))
    scheme = dataclasses.replace(SCHEME, replicas=(Replicas("a", consistency=late),))
    now = describe_run(scheme, "mesh", DATA)
    name = "replicas over a: consistency"
    assert "delays(distribution = geometric" in now["fields"][name]
    text = now["fields"][name].replace("distribution", "law")
    check_identity({**now, "fields": {**now["fields"], name: text}}, now)
    with pytest.raises(SetupError, match=r"saved .*mean = 2.0"):
        other = text.replace("geometric", "uniform")
        check_identity({**now, "fields": {**now["fields"], name: other}}, now)


def test_a_changed_argument_is_shown_even_if_it_is_the_default():
    plain = changed(model=Mlp(), data=Digits())
    saved, now = (describe_run(x, "mesh", DATA) for x in (SCHEME, plain))
    assert check_identity(saved, now, may_change=True) == [
        f"model: saved mlp(width = 8), now mlp(width = {Mlp().width})",
        f"data: saved digits(batch = 32), now digits(batch = {Digits().batch})",
    ]
    with pytest.raises(SetupError, match=r"saved digits\(batch = "):
        check_identity(now, saved)


def describe_layout(mesh, strategies):
    text = f"mesh {{ {mesh} }}; parallelism {{ {strategies} }}"
    return describe_run(load_text(text)[0], "mesh", DATA)


NODES = "node = 2; gpu = 2"
INT8 = "zero(compression = int8)"
EXPERTS = "zero over node; expert over gpu"
SHARED_EXPERTS = "zero over node, gpu; expert over gpu"


def test_both_strategies_of_a_shared_axis_are_recorded():
    fields = describe_layout(NODES, SHARED_EXPERTS)["fields"]
    assert {name: text for name, text in fields.items() if " over " in name} == {
        "parallelism over node": "zero",
        "parallelism over gpu": "expert",
        "zero over gpu": "zero",
    }


@pytest.mark.parametrize(
    ("before", "after", "is_free"),
    [
        (("host = 3", "zero over host"), "zero over node, gpu", True),
        (
            ("host = 3", "zero over host"),
            "zero over node, gpu; sequence over gpu",
            True,
        ),
        (("node = 3", f"{INT8} over node"), f"{INT8} over node, gpu", True),
        ((NODES, "zero over node, gpu"), f"{INT8} over node, gpu", False),
        ((NODES, EXPERTS), SHARED_EXPERTS, True),
        (("node = 3; gpu = 2", EXPERTS), SHARED_EXPERTS, False),
        ((NODES, "zero over node, gpu"), SHARED_EXPERTS, False),
    ],
)
def test_a_run_resumes_between_layouts_of_zero(before, after, is_free):
    sides = describe_layout(*before), describe_layout(NODES, after)
    for saved, current in (sides, sides[::-1]):
        assert bool(check_identity(saved, current, may_change=True)) != is_free
        notes = []
        note_changes(saved, current, notes.append)
        assert "rounding may differ" in notes[0]
