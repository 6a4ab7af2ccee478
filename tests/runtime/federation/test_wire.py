"""Every kind of message keeps its bytes, and a field of another type is refused."""

import dataclasses
import json

import pytest
from msgspec.inspect import type_info

from diamond.runtime.actors.messages import (
    FieldError,
    RawMessage,
    encode_message,
    to_typed,
)
from diamond.runtime.actors.protocol import REPORTS
from diamond.runtime.actors.rounds import protocol as rounds
from diamond.runtime.actors.server import protocol as server
from diamond.runtime.federation import decoding
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.state.results import is_sound
from tests.helpers import wire

UNMASKED = [x for x in wire.FROM_SITE if json.loads(x)["kind"] not in ("done", "sums")]
DIRECTIONS = {
    "from a site": (wire.FROM_SITE, decoding.FROM_SITE),
    "from a masked site": (
        [*UNMASKED, *wire.FROM_MASKED_SITE],
        decoding.FROM_MASKED_SITE,
    ),
    "to a site": (wire.TO_SITE, decoding.TO_SITE),
    "from a member": (
        wire.FROM_MEMBER,
        REPORTS | rounds.FROM_MEMBER | server.FROM_MEMBER,
    ),
    "to a member in rounds": (wire.TO_ROUND_MEMBER, rounds.TO_MEMBER),
    "to a server's member": (wire.TO_SERVER_MEMBER, server.TO_MEMBER),
}
TO_SITE = {x["kind"]: x for x in map(json.loads, wire.TO_SITE)}


@pytest.mark.parametrize(("headers", "kinds"), DIRECTIONS.values(), ids=DIRECTIONS)
def test_each_kind_is_encoded_as_it_is_pinned(headers, kinds):
    messages = [to_typed(RawMessage(json.loads(text)), kinds) for text in headers]
    assert {*map(type, messages)} == {*kinds.values()}
    for text, message in zip(headers, messages, strict=True):
        assert bytes(encode_message(message)[0][4:]).decode() == f"[{text}, []]"


@pytest.mark.parametrize(
    ("kind", "name", "value"),
    [
        ("train", "clock", True),
        ("train", "clock", -1),
        ("train", "clock", 4.0),
        ("train", "group", [0, "1"]),
        ("train", "group", "01"),
        ("train", "best_step", False),
        ("regroup", "saves", None),
        ("scheme", "text", None),
        ("scheme", "plugins", []),
        ("gathered", "values", {}),
        ("lap", "to", "4"),
        ("finish", "loss", "0.5"),
        ("finish", "metrics", {"loss": [0.5]}),
        ("finish", "evaluations", [[2, {"loss": "x"}]]),
        ("finish", "evaluations", [[2]]),
        ("finish", "evaluations", [[{}, 2]]),
        ("lap", "from", ["7", "a"]),
        ("lap", "from", [7, "a", "b"]),
    ],
)
def test_a_site_refuses_a_field_that_has_another_type_or_is_missing(kind, name, value):
    without = {key: x for key, x in TO_SITE[kind].items() if key != name}
    for header in (without, without | {name: value}):
        with pytest.raises(protocol.PolicyError, match=f"with a malformed `{name}`"):
            wire.deliver(RawMessage(header))


def test_every_integer_in_a_message_has_a_range():
    kinds = [x for _, each in DIRECTIONS.values() for x in each.values()]
    hints = {(x.kind, y.name): y.type for x in kinds for y in dataclasses.fields(x)}
    described = {
        key: repr(type_info(x)) for key, x in hints.items() if "arrays" not in key
    }
    assert any("IntType" in text for text in described.values())
    unbounded = "IntType(gt=None, ge=None"
    assert [key for key, text in described.items() if unbounded in text] == []


def test_the_coordinator_names_the_wrong_field_of_a_site():
    header = {"kind": "non_finite", "step": 7, "is_state": "a row's text"}
    with pytest.raises(
        FieldError, match=r"^sent `non_finite` with a wrong `is_state`$"
    ):
        to_typed(RawMessage(header), decoding.FROM_SITE)


def test_a_coordinator_may_lack_the_optional_keys_or_have_more():
    offer = {"kind": "scheme", "text": "", "run": "5f", "plugins": {}, "unknown": 1}
    typed = wire.deliver(RawMessage(offer))
    assert (typed.format, typed.restarts, typed.model) == (2, 0, None)
    answer = wire.deliver(RawMessage({"kind": "gathered", "values": []}))
    assert (answer.has_changed, answer.warnings) == (False, ())


@pytest.mark.parametrize(
    "change",
    [
        {"steps": 2**31},
        {"best_step": 3},
        {"metrics": {"\x1b": 0.5}},
        {"evaluations": [[2, {"\x1b": 0.5}]]},
    ],
    ids=ascii,
)
def test_a_result_that_cannot_be_stored_or_printed_is_unsound(change):
    assert is_sound(wire.deliver(RawMessage(TO_SITE["finish"])))
    assert not is_sound(wire.deliver(RawMessage(TO_SITE["finish"] | change)))
