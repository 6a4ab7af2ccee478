"""What a robust mean is refused with, because a faulty member could bypass it."""

from pathlib import Path

import pytest

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.diagnostics.render import render_all
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.legality.finding import LegalityError
from diamond.dsl.load import load_source, load_stored
from diamond.runtime.assembly.session import open_session
from diamond.runtime.core.reference.timeline import make_replica_axes
from tests.dsl.diagnosing import diagnose

BROKEN = Path(__file__).parents[2] / "broken"
LOCAL = "consistency = local(every = 4)"


def write(clauses="", train="steps = 8", reduce="clipped", sites=3, norm="none"):
    return f"""model mlp {{ width = 4; layers = 1; norm = {norm} }}
data digits {{ batch = 12 }}
train {{ {train} }}
mesh {{ site = {sites} }}
replicas over site {{ centralization = allreduce(reduce = {reduce}); {clauses} }}
"""


@pytest.mark.parametrize(
    ("text", "codes"),
    [
        (write(), []),
        (write(sites=2), ["D200"]),
        (write(f"{LOCAL}; redundancy = quorum(members = 2)"), ["D200"]),
        (write("compression = topk"), []),
        (write("compression = topk", reduce="trimmed"), ["D201"]),
        (write("compression = gradiveq"), ["D201"]),
        (write("consistency = asynchronous"), ["D054"]),
        (write("consistency = elastic(every = 4)"), ["D054"]),
        (write("consistency = local(every = 4, correction = scaffold)"), ["D146"]),
        (write("consistency = local(every = 4, delay = 1)"), ["D202"]),
        (write(LOCAL, "steps = 8; evaluate = 4"), []),
        (write(LOCAL, "steps = 12; evaluate = 6"), ["D202"]),
        (write(LOCAL, "steps = 9"), ["D202"]),
        (write(LOCAL, "steps = 8; average = ema"), ["D202"]),
        (write("", "steps = 8; average = ema"), []),
        (
            write("consistency = synchronous for 1 steps, then local(every = 4)"),
            ["D202"],
        ),
        (write(reduce="mean, faulty = 2"), ["D204"]),
    ],
)
def test_each_way_around_is_refused(text, codes):
    _, found = diagnose(Source("a.diamond", text))
    assert [each.code for each in found if each.severity == "error"] == codes


def list_sparse_codes(text):
    _, found = diagnose(Source("a.diamond", text.replace("batch = 12", "batch = 336")))
    return [x.code for x in found if x.severity == "error" or x.code == "D214"]


@pytest.mark.parametrize(
    ("reduce", "sites", "more", "bits", "largest"),
    [
        ("median", 7, "", 2, 1),
        ("median", 7, LOCAL, 4, 66),
        ("median", 8, "", 4, 87),
        ("median", 3, "", 8, 36290),
        ("trimmed", 7, "", 4, 600),
        ("trimmed, faulty = 3", 7, "", 4, 66),
        ("trimmed", 7, f"{LOCAL}; redundancy = quorum(members = 4)", 4, 196),
        ("median", 8, f"{LOCAL}; redundancy = quorum(members = 4)", 4, 66),
    ],
)
def test_qsgd_must_be_dense_enough_for_what_is_dropped(
    reduce, sites, more, bits, largest
):
    for bucket, codes in ((largest, []), (largest + 1, ["D213"])):
        clauses = f"compression = qsgd(bits = {bits}, bucket = {bucket}); {more}"
        assert list_sparse_codes(write(clauses, reduce=reduce, sites=sites)) == codes


@pytest.mark.parametrize(
    ("codec", "codes"),
    [
        ("int8 for 4 steps, then qsgd(bits = 2)", ["D213"]),
        ("cast(to = fp8_e4m3, feedback = true)", ["D214"]),
        ("cast(to = fp8_e5m2)", []),
    ],
)
def test_only_clipped_keeps_a_sparse_update(codec, codes):
    clauses = f"compression = {codec}"
    assert list_sparse_codes(write(clauses, reduce="median")) == codes
    assert list_sparse_codes(write(clauses, reduce="clipped")) == []


@pytest.mark.parametrize(
    ("inner", "codes"),
    [
        ("replicas over host { compression = topk }", ["D214"]),
        ("replicas over host { compression = qsgd(bits = 8) }", []),
        ("parallelism { zero(compression = qsgd(bits = 2)) over host }", ["D214"]),
    ],
)
def test_a_sparse_codec_within_a_site_gets_a_warning(inner, codes):
    assert (
        list_sparse_codes(write(reduce="median", sites="3; host = 2") + inner) == codes
    )


def test_a_sparse_codec_after_the_median_is_sound():
    text = write(reduce="median").replace("site = 3", "land = 2; site = 3")
    assert list_sparse_codes(text + "replicas over land { compression = topk }") == []


def test_a_stored_run_with_a_sparse_codec_can_be_replayed():
    text = write("compression = qsgd(bits = 2)", reduce="median")
    assert list_sparse_codes(text) == ["D213"]
    assert [axis.size for axis in make_replica_axes(load_stored(text))] == [3]


def plan(text):
    scheme, _, places = load_source(Source("robust.diamond", text))
    try:
        return open_session(scheme, Path(), engine=None).plan
    except LegalityError as error:
        found = tuple(map(places.locate, error.findings))
        raise SchemeError(found, places.file) from None


def test_epochs_must_end_with_an_exchange_too():
    with pytest.raises(SchemeError, match="D202 with this `steps`"):
        plan(write("consistency = local(every = 7)", "steps = 1 epochs"))


def test_pooled_statistics_are_refused(golden):
    with pytest.raises(SchemeError) as refusal:
        plan(write(norm="batchnorm"))
    report = render_all(refusal.value.diagnostics, refusal.value.source)
    golden(BROKEN / "made_pooled_statistics.txt", report + "\n")


def test_pooled_weights_are_refused_and_local_steps_are_the_way_out():
    train = "steps = 8; loss = cross_entropy(ignore = 0)"
    with pytest.raises(SchemeError, match="pools the weight"):
        plan(write(train=train))
    local = plan(write("consistency = local(every = 1)", train, norm="batchnorm"))
    [exchange] = local.exchanges
    assert not local.traffic
    assert {message.kind for message in exchange.messages} == {"all-gather"}
