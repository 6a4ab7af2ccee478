"""The Ray cluster that the tests of a file share."""

import pytest

from tests.helpers.transports import start_ray


@pytest.fixture(scope="module")
def cluster():
    with start_ray() as cluster:
        for _ in range(2):
            cluster.add_node("--num-cpus=4", "--num-gpus=0")
        yield cluster
