"""A record behaves as the frozen dataclass with the same fields does."""

import dataclasses
import inspect
import pickle

import pytest

from diamond.dsl.records import record


@record
class Point:
    x: int
    y: int = 0


Plain = dataclasses.make_dataclass("Point", [("x", int), ("y", int, 0)], frozen=True)


@pytest.mark.parametrize("args", [(), (1,), (1, 2), (1, 2, 3)])
@pytest.mark.parametrize("names", ["", "x", "y", "yx", "z", "xz"])
def test_it_takes_and_refuses_the_same_arguments(args, names):
    kwargs = {name: ord(name) for name in names}
    try:
        plain = Plain(*args, **kwargs)
    except TypeError:
        with pytest.raises(TypeError, match=r"^Point\(\): "):
            Point(*args, **kwargs)
    else:
        point = Point(*args, **kwargs)
        assert (repr(point), hash(point)) == (repr(plain), hash(plain))
        assert point == pickle.loads(pickle.dumps(point))
        assert point not in (plain, dataclasses.replace(point, y=-1))


def test_a_misspelled_argument_is_named():
    with pytest.raises(TypeError, match="unexpected keyword argument 'z'"):
        Point(z=1)


def test_it_has_the_same_signature():
    assert inspect.signature(Point).parameters == inspect.signature(Plain).parameters


def test_it_is_frozen():
    with pytest.raises(dataclasses.FrozenInstanceError):
        Point(1).x = 2
    with pytest.raises(dataclasses.FrozenInstanceError):
        del Point(1).x
