"""What a robust mean is refused with, because a faulty member could bypass it."""

from pathlib import Path

import pytest

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.diagnostics.render import render_all
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.legality.finding import LegalityError
from diamond.dsl.load import load_source
from diamond.runtime.assembly.session import open_session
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
