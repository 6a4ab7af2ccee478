"""What the page about fidelity counts is what the checker gives."""

from pathlib import Path

import pytest

from tests.helpers import products


@pytest.mark.slow
def test_the_numbers_of_combinations() -> None:
    page = Path("docs/explanation/fidelity.md").read_text(encoding="utf-8")
    one = products.one_axis()
    counts = f"checker accepts {len(one.accepted)} and rejects {one.refused.total()}."
    assert counts in " ".join(page.split())
