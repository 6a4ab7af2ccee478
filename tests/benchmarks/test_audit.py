"""Planted rows show no more than epsilon allows, and do without the noise."""

import pytest

from benchmarks.privacy.audit import EPSILON, audit, audit_persons


@pytest.mark.slow
def test_the_audit_finds_a_leak_only_without_the_noise():
    assert 0 < audit(noise_share=1) < EPSILON < audit(noise_share=0)


@pytest.mark.slow
def test_a_person_with_many_rows_leaks_only_if_the_unit_is_the_row():
    assert audit_persons("person") < EPSILON < audit_persons("row")
