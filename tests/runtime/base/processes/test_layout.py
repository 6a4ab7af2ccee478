import pytest

from diamond.dsl.vocabulary.scheme import Axis
from diamond.runtime.base.processes.layout import count_local_devices
from diamond.runtime.failures import SetupError

MESH = (Axis("site", 3), Axis("host", 4), Axis("chip", 2))


@pytest.mark.parametrize(
    ("processes", "share"), [(1, 24), (3, 8), (6, 4), (12, 2), (24, 1)]
)
def test_processes_take_the_outermost_axes_first(processes, share):
    assert count_local_devices(MESH, processes) == share


@pytest.mark.parametrize("processes", [2, 4, 5, 8, 9, 48])
def test_a_process_would_end_in_the_middle_of_an_inner_axis(processes):
    with pytest.raises(SetupError, match=f"^{processes} processes") as problem:
        count_local_devices(MESH, processes)
    assert "use 1, 3, 6, 12 or 24 processes" in str(problem.value)


def test_without_a_mesh_there_is_one_process():
    assert count_local_devices((), 1) == 1
    with pytest.raises(SetupError, match="a scheme without a mesh"):
        count_local_devices((), 2)
