"""Loading: where a scheme was written is known as long as its source map is kept."""

import pytest

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.legality import LegalityError, check_tensors
from diamond.dsl.load import load_source

TEXT = """mesh { a = 2 }
replicas over a { compression = int8(exclude = ["hed/*"]) }
"""


@pytest.mark.parametrize("override", [None, 'replicas.a.compression.exclude=["hed/*"]'])
def test_what_is_found_later_is_shown_where_it_was_written(
    override: str | None,
) -> None:
    source = Source("a.diamond", TEXT)
    scheme, _, source_map = load_source(source, [override] if override else [])
    findings = tuple(check_tensors(scheme, ["head/w"]))
    with pytest.raises(SchemeError) as refusal, source_map.locate_errors():
        raise LegalityError(findings)
    assert refusal.value.source == source
    [found] = refusal.value.diagnostics
    assert found.span is not None
    text = override or TEXT
    assert (found.source is None) == (override is None)
    assert text[found.span.start : found.span.stop] == '"hed/*"'
