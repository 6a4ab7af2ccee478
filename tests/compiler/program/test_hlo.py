"""Reading collectives: every way in which HLO writes groups and operands."""

import pytest

from diamond.compiler.plan import Message
from diamond.compiler.program.certificate.hlo import read_collectives

AXES = {"site": 2, "chip": 4}
META = 'metadata={op_name="jit(step)/shard_map/diamond:chip.gradients/psum"}'


@pytest.mark.parametrize(
    ("groups", "axes"),
    [
        ("replica_groups={{0,1,2,3},{4,5,6,7}}", ("chip",)),
        ("replica_groups={{0,4},{1,5},{2,6},{3,7}}", ("site",)),
        ("replica_groups={{0,1,2,3,4,5,6,7}}", ("site", "chip")),
        ("replica_groups={}", ("site", "chip")),
        ("replica_groups=[2,4]<=[8]", ("chip",)),
        ("replica_groups=[4,2]<=[2,4]T(1,0)", ("site",)),
        ("replica_groups=mesh['site'=2,'chip'=4] {'chip'}", ("chip",)),
        ("replica_groups=mesh['site'=2,'chip'=4] {'site','chip'}", ("site", "chip")),
        ("replica_groups=mesh['axis_0'=2,'axis_1'=4] {'axis_1'}", ("chip",)),
        ("replica_groups=mesh['axis_0'=8] {'axis_0'}", ("site", "chip")),
    ],
)
def test_groups_name_the_axes_they_cross(groups: str, axes: tuple[str, ...]) -> None:
    line = f"%r = f32[8]{{0}} all-reduce(%p), channel_id=1, {groups}, {META}"
    [found] = read_collectives(line, AXES)
    assert found.axes == axes
    assert found.scope == "chip.gradients"


CHIP = "replica_groups={{0,1,2,3},{4,5,6,7}}"


@pytest.mark.parametrize(
    ("text", "messages"),
    [
        ("f32[2,3]{1,0} all-reduce(%p)", [Message("all-reduce", "f32", 6)]),
        (
            "(f32[2]{0}, f32[]) all-reduce(%p, %q)",
            [Message("all-reduce", "f32", 2), Message("all-reduce", "f32", 1)],
        ),
        ("s8[4,10]{1,0} all-gather(%p)", [Message("all-gather", "s8", 10)]),
        (
            "(s8[1,5]{1,0}, s8[1,5]{1,0}) all-to-all(%p, %q)",
            [Message("all-to-all", "s8", 5), Message("all-to-all", "s8", 5)],
        ),
        ("f32[3]{0} reduce-scatter(%p)", [Message("reduce-scatter", "f32", 12)]),
        (
            "(s8[10]{0}, s8[4,10]{1,0}) all-gather-start(%p)",
            [Message("all-gather", "s8", 10)],
        ),
        ("f32[6]{0} all-reduce-start(%p)", [Message("all-reduce", "f32", 6)]),
    ],
)
def test_operands_are_what_one_device_puts_in(
    text: str, messages: list[Message]
) -> None:
    [found] = read_collectives(f"%r = {text}, {CHIP}", AXES)
    assert list(found.messages) == messages
    assert found.scope is None


def test_what_is_no_collective_or_crosses_nothing_is_left_out() -> None:
    text = "\n".join(
        [
            "%a = f32[8]{0} add(%p, %q)",
            "%b = f32[8]{0} all-reduce-done(%s)",
            "%c = f32[8]{0} all-reduce(%p), replica_groups={{0},{1},{2},{3}}",
        ]
    )
    assert read_collectives(text, AXES) == ()


@pytest.mark.parametrize(
    ("pairs", "axes"),
    [
        ("{{0,1},{1,2},{2,3},{3,0},{4,5},{5,6},{6,7},{7,4}}", ("chip",)),
        ("{{0,1},{1,0},{4,5},{5,4}}", ("chip",)),
        ("{{0,4},{1,5},{2,6},{3,7}}", ("site",)),
        ("{{0,5},{4,1},{1,4},{5,0}}", ("site", "chip")),
        ("{{0,1},{1,2},{2,3},{3,0}}", ("part of chip",)),
        ("{{0,1},{1,0},{4,6},{6,4}}", ("part of chip",)),
        ("{{0,4},{1,5}}", ("part of site",)),
        ("{{0,0},{1,1}}", ()),
    ],
)
def test_permutes_name_the_axes_of_their_pairs(
    pairs: str, axes: tuple[str, ...]
) -> None:
    line = f"%r = f32[8]{{0}} collective-permute(%p), source_target_pairs={pairs}"
    found = read_collectives(f"{line}, {META}", AXES)
    assert tuple(name for each in found for name in each.axes) == axes


@pytest.mark.parametrize(
    "result",
    [
        "f32[2,3]{1,0} collective-permute(%p)",
        "(f32[2,3]{1,0}, f32[2,3]{1,0}) collective-permute-start(%p)",
        "(f32[6]{0}, f32[6]{0}, u32[], u32[]) collective-permute-start(%p)",
    ],
)
def test_a_permute_puts_in_what_it_gets(result: str) -> None:
    pairs = "source_target_pairs={{0,4},{1,5},{2,6},{3,7}}"
    [found] = read_collectives(f"%r = {result}, {pairs}", AXES)
    sent = Message("collective-permute", "f32", 6, pairs=((0, 1),))
    assert found.messages == (sent,)


@pytest.mark.parametrize(
    "groups",
    [
        "replica_groups={{0,1},{2,3},{4,5},{6,7}}",
        "replica_groups={{0,1,2,3}}",
        "replica_groups=[4,2]<=[8]",
        "replica_groups=mesh['site'=2,'chip'=4] {'chip':(1)2}",
        "replica_groups=mesh['axis_0'=2,'axis_1'=4] {'axis_1':(2)2}",
    ],
)
def test_a_group_that_is_not_a_whole_axis_is_marked(groups: str) -> None:
    [found] = read_collectives(f"%r = f32[8]{{0}} all-reduce(%p), {groups}", AXES)
    assert found.axes == ("part of chip",)
    assert found.spanned_axes == ("chip",)


def test_a_part_of_an_axis_that_is_named_is_gathered_by_its_devices() -> None:
    groups = "replica_groups=mesh['site'=2,'chip'=4] {'chip':(2)2}"
    [found] = read_collectives(f"%r = f32[8]{{0}} all-gather(%p), {groups}", AXES)
    assert found.messages == (Message("all-gather", "f32", 4),)


def test_a_mesh_of_the_same_names_in_another_order_has_other_groups() -> None:
    groups = "replica_groups=mesh['chip'=4,'site'=2] {'chip'}"
    [found] = read_collectives(f"%r = f32[8]{{0}} all-reduce(%p), {groups}", AXES)
    assert found.axes == ("part of site x chip",)


@pytest.mark.parametrize("kind", ["all-reduce", "all-gather", "reduce-scatter"])
@pytest.mark.parametrize(
    "groups",
    [
        "mesh['axis_0'=2,'axis_1'=4] {'axis_1':(1)3}",
        "mesh['axis_0'=2,'axis_1'=4] {'axis_1':(1)2,'axis_1':(2)2}",
        "mesh['axis_0'=2] {'axis_0'}",
        "mesh['axis_0'=8] {'axis_1'}",
    ],
)
def test_a_mesh_of_the_compilers_own_that_is_not_understood_is_marked(
    groups: str, kind: str
) -> None:
    line = f"%r = f32[8]{{0}} {kind}(%p), replica_groups={groups}"
    [found] = read_collectives(line, AXES)
    assert found.messages == (Message(kind, "f32", 8),)
    assert found.axes == ("unreadable groups of site x chip",)


@pytest.mark.parametrize("kind", ["collective-broadcast", "ragged-all-to-all", "send"])
def test_kinds_that_no_plan_has_are_seen(kind: str) -> None:
    [found] = read_collectives(f"%r = f32[8]{{0}} {kind}(%p), {CHIP}", AXES)
    assert found.messages[0].kind == kind


LOOP = """
%body.1 (p: f32[8]) -> f32[8] {
  %c = f32[8]{0} call(%p), to_apply=%inner.2
}
%inner.2 (p: f32[8]) -> f32[8] {
  %r = f32[8]{0} all-reduce(%p), replica_groups={{0,1,2,3},{4,5,6,7}}, to_apply=%add
}
%once.3 (p: f32[8]) -> f32[8] {
  %r = f32[8]{0} all-reduce(%p), replica_groups={{0,4},{1,5},{2,6},{3,7}}, to_apply=%add
}
ENTRY %main (p: f32[8]) -> f32[8] {
  %w = f32[8]{0} while(%p), condition=%cond.4, body=%body.1
  %o = f32[8]{0} call(%w), to_apply=%once.3
}
"""


def test_a_collective_in_a_loop_is_marked_at_any_depth() -> None:
    found = {each.axes for each in read_collectives(LOOP, AXES)}
    assert found == {("a loop over chip",), ("site",)}


def test_a_collective_in_a_loop_of_known_length_is_counted() -> None:
    known = 'backend_config={"known_trip_count":{"n":"5"}}'
    text = LOOP.replace("body=%body.1", f"body=%body.1, {known}")
    times = {each.axes: each.num_runs for each in read_collectives(text, AXES)}
    assert times == {("chip",): 5, ("site",): 1}


SCAN = f"""\
%test (t: (s32[], f32[8])) -> pred[] {{
  %t = (s32[], f32[8]) parameter(0)
  %i = s32[] get-tuple-element(%t), index=0
  %n = s32[]{{:T(128)}} constant(5)
  ROOT %lt = pred[] compare(%i, %n), direction=LT
}}
%body (b: (s32[], f32[8])) -> (s32[], f32[8]) {{
  %b = (s32[], f32[8]) parameter(0)
  %j = s32[] get-tuple-element(%b), index=0
  %one = s32[] constant(1)
  %next = s32[] add(%j, %one)
  %r = f32[8] all-reduce(%x), {CHIP}
  ROOT %out = (s32[], f32[8]) tuple(%next, %r)
}}
ENTRY %main (p: f32[8]) -> f32[8] {{
  %two = s32[] constant(2)
  %start = s32[] copy(%two)
  %in = (s32[], f32[8]) tuple(%start, %p)
  %w = (s32[], f32[8]) while(%in), condition=%test, body=%body
}}
"""


def test_a_loop_without_a_trip_count_is_counted_only_by_a_plain_counter() -> None:
    [found] = read_collectives(SCAN, AXES)
    assert (found.num_runs, found.is_counted) == (3, True)
    for old, new in (
        ("constant(1)", "constant(2)"),
        ("=LT", "=LE"),
        ("(%two)", "(%p)"),
    ):
        [found] = read_collectives(SCAN.replace(old, new), AXES)
        assert not found.is_counted


def test_the_links_of_a_chain_are_one_transfer() -> None:
    line = f'%g = f32[8] all-gather(%p), {CHIP}, frontend_attributes={{chain_id="0"}}'
    text = "\n".join([line, line, line.replace('"0"', '"1"')])
    assert len(read_collectives(text, AXES)) == 2


def test_a_chain_that_goes_on_beside_a_loop_counts_where_it_starts() -> None:
    link = f'%g = f32[8] all-gather(%p), {CHIP}, frontend_attributes={{chain_id="0"}}'
    start = '%s = f32[8] custom-call(%g), custom_call_target="AsyncCollectiveStart"'
    text = SCAN.replace(f"%r = f32[8] all-reduce(%x), {CHIP}", link)
    text = text.replace("  %two =", f"  {link}\n  {start}\n  %two =")
    assert [found.num_runs for found in read_collectives(text, AXES)] == [1]


def test_a_joined_all_reduce_is_named_by_its_reducer() -> None:
    text = (
        f"%sum (a: f32[]) -> f32[] {{\n  ROOT %s = f32[] add(%a, %a), {META}\n}}\n"
        f"ENTRY %main () -> f32[8] {{\n  %r = f32[8] all-reduce-start(%p), {CHIP}, "
        "to_apply=%sum\n}"
    )
    assert [found.scope for found in read_collectives(text, AXES)] == ["chip.gradients"]
