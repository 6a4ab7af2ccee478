"""A member computes on the accelerators that Ray reserves for it, and on no others."""

import pytest

from diamond.runtime.actors.transports.ray_accelerators import choose_accelerators


@pytest.mark.parametrize(
    ("requested", "available", "platforms", "expected"),
    [
        ({}, {}, None, ({}, "cpu")),
        ({}, {"GPU": 8}, None, ({"GPU": 2}, None)),
        ({}, {"GPU": 8}, "cpu", ({}, "cpu")),
        ({"GPU": 0}, {"GPU": 8}, None, ({"GPU": 0}, "cpu")),
        ({}, {"TPU": 8}, None, ({"TPU": 2}, "tpu,cpu")),
        ({"TPU": 4}, {"GPU": 8, "TPU": 8}, None, ({"TPU": 4}, "tpu,cpu")),
        ({"TPU": 4}, {}, "tpu", ({"TPU": 4}, "tpu")),
        ({"fast_disk": 1}, {"fast_disk": 1}, None, ({"fast_disk": 1}, "cpu")),
    ],
)
def test_reservation_and_platform_agree(requested, available, platforms, expected):
    assert choose_accelerators(requested, available, 2, platforms) == expected
