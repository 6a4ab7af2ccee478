"""The certificate follows what compilers join and replace, and misses no difference."""

from typing import NamedTuple

import pytest

from diamond.compiler.plan import MeshAxis, Message, Plan
from diamond.compiler.plan.messages import StrategyTraffic
from diamond.compiler.program.certificate.certify import (
    Certificate,
    CertificateError,
    certify,
)

GROUPS = "replica_groups={{0,1,2,3}}"


class Text(NamedTuple):
    """Stands in for an executable."""

    text: str

    def as_text(self) -> str:
        return self.text

    def memory_analysis(self) -> None:
        return None


def name(path: str) -> str:
    return f'metadata={{op_name="jit(step)/diamond:{path}"}}'


def check(text: str, platform: str, stages=(), **messages: Message) -> Certificate:
    traffic = (StrategyTraffic(k, "chip", (m,), stages) for k, m in messages.items())
    axes = (MeshAxis("chip", 4),)
    plan = Plan("tiny", 1, 8, "fp32", axes=axes, traffic=tuple(traffic))
    return certify(plan, {frozenset(): [Text(text)]}, platform)


def sums(elements: int) -> Message:
    return Message("all-reduce", "f32", elements)


TUPLE = f"""
ENTRY %main () -> f32[7] {{
  %r = (f32[7], f32[3]) all-reduce(%x, %y), {GROUPS}, {name("a/psum")}
  %u = f32[7] get-tuple-element(%r), index=0, {name("a/psum")}
  %v = f32[3] get-tuple-element(%r), index=1, {name("b/psum")}
}}"""
CONCATENATION = f"""
%fused (p: f32[1], q: f32[10]) -> f32[3] {{
  %p = f32[1] parameter(0)
  %q = f32[10] parameter(1)
  ROOT %v = f32[3] slice(%q), slice={{[7:10]}}, {name("b/psum")}
}}
ENTRY %main () -> f32[7] {{
  %s = ((f32[10]), f32[10]) all-reduce-start(%x), {GROUPS}
  %r = f32[10] all-reduce-done(%s)
  %u = f32[7] slice(%r), slice={{[0:7]}}, {name("a/psum")}
  %f = f32[3] fusion(%z, %r), kind=kLoop, calls=%fused
}}"""


@pytest.mark.parametrize("platform", ["gpu", "tpu"])
@pytest.mark.parametrize("text", [TUPLE, CONCATENATION], ids=["tuple", "concatenation"])
def test_each_part_of_a_joined_sum_counts_for_its_own_exchange(text, platform) -> None:
    assert not check(text, platform, a=sums(7), b=sums(3)).replaced
    for wrong in {"a": sums(10)}, {"a": sums(3), "b": sums(7)}, {"a": sums(7)}:
        with pytest.raises(CertificateError):
            check(text, platform, **wrong)


def test_what_no_slice_picks_from_a_concatenation_is_counted_too() -> None:
    with pytest.raises(CertificateError, match=r"`no exchange`.* program 2"):
        check(CONCATENATION.replace("f32[10]", "f32[12]"), "gpu", a=sums(7), b=sums(3))


GATHER = Message("all-gather", "f32", 5)
SCATTER = Message("reduce-scatter", "f32", 8)
REPLACED = f"""
ENTRY %main () -> f32[7] {{
  %r = (f32[7], f32[20], f32[8]) all-reduce(%x, %y, %z), {GROUPS}, {name("a/psum")}
  %u = f32[7] get-tuple-element(%r), index=0, {name("a/psum")}
  %v = f32[20] get-tuple-element(%r), index=1
}}"""


def test_substitutes_are_reported_with_the_bytes_that_they_send() -> None:
    certificate = check(REPLACED, "tpu", a=sums(7), b=GATHER, c=SCATTER)
    assert str(certificate).splitlines()[4:] == [
        "except that, of these, the TPU's compiler replaces",
        "  b: all-gather over chip of f32[5], 20 bytes",
        "  c: reduce-scatter over chip of f32[8], 32 bytes",
        "with these messages",
        "  b and c: all-reduce over chip of f32[28], 112 bytes",
    ]


@pytest.mark.parametrize(
    ("old", "new", "platform"),
    [
        ("", "", "cpu"),
        ("", "", "gpu"),
        ("f32[8])", "f32[8], f32[1])", "tpu"),
        (", f32[8])", ")", "tpu"),
        ("f32[20]", "f32[24]", "tpu"),
        ("f32[20]", "f64[20]", "tpu"),
        ("index=1", f"index=1, {name('b/psum')}", "tpu"),
        ("{{0,1,2,3}}", "{{0,1},{2,3}}", "tpu"),
    ],
)
def test_only_an_exact_substitute_on_a_tpu_passes(old, new, platform) -> None:
    with pytest.raises(CertificateError):
        check(REPLACED.replace(old, new), platform, a=sums(7), b=GATHER, c=SCATTER)


PACKED = f"""
%add (a: u32[], b: u32[]) -> u32[] {{
  %byte = s8[] add(%c, %d)
  ROOT %word = u32[] or(%e, %f)
}}
ENTRY %main () -> s8[20] {{
  %x = s8[20] dynamic-update-slice(%zeros, %shard, %offset)
  %padded = s8[512] custom-call(%x), custom_call_target="ZeroCrop"
  %words = u32[1,128] bitcast(%padded)
  %r = u32[1,128] all-reduce(%words), {GROUPS}, to_apply=%add
}}"""


def test_packed_bytes_are_checked_without_their_padding_and_reported_with_it() -> None:
    certificate = check(PACKED, "tpu", a=Message("all-gather", "s8", 5))
    assert [(row.dtype, row.bytes) for row in certificate.substitutes] == [("u32", 512)]
    for wrong in Message("all-gather", "s8", 6), Message("all-gather", "u8", 5):
        with pytest.raises(CertificateError, match="do not add up"):
            check(PACKED, "tpu", a=wrong)


BRANCH = f"""
%taken () -> f32[20] {{
  %x = f32[20] negate(%p), metadata={{op_name="jit(step)/turns:1,0of1/neg"}}
  ROOT %r = f32[20] all-reduce(%x), {GROUPS}
}}
ENTRY %main () -> f32[20] {{
  %c = f32[20] conditional(%i), branch_computations={{%taken, %idle}}
}}"""


def test_a_substitute_in_a_branch_counts_for_the_stages_that_take_it() -> None:
    [row] = check(BRANCH, "tpu", stages=(0,), a=GATHER).substitutes
    assert (row.exchange, row.elements) == ("a at stage 0", 20)
    with pytest.raises(CertificateError):
        check(BRANCH, "tpu", stages=(1,), a=GATHER)


PADDED = f"""
%all-reduce-scatter.1 (x: f32[8]) -> f32[3] {{
  %x = f32[8] parameter(0)
  %padded = f32[12] pad(%x, %zero), padding=0_4
  %r = f32[12] all-reduce(%padded), {GROUPS}
  ROOT %shard = f32[3] dynamic-slice(%r, %offset)
}}
ENTRY %main () -> f32[3] {{
  %f = f32[3] fusion(%p), kind=kCustom, calls=%all-reduce-scatter.1
  %s = f32[3] collective-permute(%f), source_target_pairs={{{{0,1}},{{1,2}},{{2,3}}}}
}}"""


def test_a_padded_reduce_scatter_is_reported_with_the_shift_that_follows() -> None:
    rows = check(PADDED, "tpu", a=SCATTER).substitutes
    sent = {row.kind: row.elements for row in rows}
    assert sent == {"reduce-scatter": 12, "collective-permute": 3}
    for old, new in (
        ("%s = f32[3]", "%s = f32[4]"),
        ("{2,3}}", "{2,0}}"),
        ("[8]", "[4]"),
    ):
        with pytest.raises(CertificateError):
            check(PADDED.replace(old, new), "tpu", a=SCATTER)
