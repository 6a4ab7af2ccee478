"""Just the PyTorch models whose indices would differ in 32 bits are refused."""

import numpy as np
import pytest

import diamond
from diamond.runtime.assembly.session import open_session
from diamond.runtime.core.tasks.user_code.user_parts import UserParts

torch = pytest.importorskip("torch", reason="needs torch")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*overflow")]


class Hashing(torch.nn.Module):
    def __init__(self, find_index):
        super().__init__()
        self.table, self.find_index = torch.nn.Embedding(1024, 2), find_index
        self.register_buffer("primes", torch.tensor([1_000_003, 999_983]))

    def forward(self, x):
        return self.table(self.find_index(x[:, 0], x[:, 1], x * self.primes))


@pytest.mark.parametrize(
    ("find_index", "limit", "overflows"),
    [
        (lambda a, b, _: (((a * 31 + b) * 31 + a) * 31 + b) % 1000, 10**6, True),
        (lambda a, b, _: ((a * 1_000_003) >> 24) & 1023, 10**6, True),
        pytest.param(
            lambda a, b, products: products.sum(1) % 1000,
            10**6,
            True,
            marks=pytest.mark.gate,
        ),
        (lambda a, b, _: (a * 1.5).long() * 1_000_000_007 % 1000, 30, True),
        (lambda a, b, _: (a * 1_000_003 + b) % 1024, 10**6, False),
        (lambda a, b, _: (a * 86_400 + b * 3600) // 3600 % 168, 24, False),
    ],
    ids=["polynomial", "high_bits", "buffer", "grid", "low_bits", "hours"],
)
def test_an_overflow_is_a_hazard(find_index, limit, overflows, tmp_path):
    ids = np.random.default_rng(0).integers(limit, size=(8, 2))
    data = diamond.dataset((ids, ids[:, 0] % 2), batch=8)
    parts = UserParts(model=Hashing(find_index))
    session = open_session(
        diamond.Scheme("a"), tmp_path, user_parts=parts, user_data=data
    )
    assert [x.kind for x in session.hazards] == ["integer_overflow"] * overflows
