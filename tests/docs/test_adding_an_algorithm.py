"""The page for contributors names interfaces, tables and examples that exist."""

import importlib
import re
from pathlib import Path

from diamond.compiler.exchange import contract, registry


def test_each_kind_of_algorithm_has_its_tables_and_examples() -> None:
    page = Path("docs/development/adding_an_algorithm.md").read_text(encoding="utf-8")
    rows = re.findall(r"\| `(\w+)` \| `(\w+)` \| `(\w+)` \| `(\w+)/(\S+)` \|", page)
    assert len(rows) == 5
    for interface, table, reference_table, folder, file in rows:
        assert hasattr(contract, interface) and hasattr(registry, table)
        name = f"diamond.runtime.core.reference.{folder}.registry"
        assert hasattr(importlib.import_module(name), reference_table)
        assert Path("compiler/exchange", folder, file).is_file()
        assert Path("runtime/core/reference", folder, file).is_file()
