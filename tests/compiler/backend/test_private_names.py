"""JAX has each private name of the table, and the loss of one is a clear error."""

import re
import sys
from pathlib import Path

import click
import pytest

from diamond.compiler.backend import compat
from diamond.compiler.backend.compat import processes
from diamond.compiler.backend.compat.private import PRIVATE_NAMES, get_private
from diamond.runtime.cli.guard import run_guarded


@pytest.mark.parametrize("name", PRIVATE_NAMES)
def test_the_installed_jax_has_the_name(name):
    get_private(name)


def test_the_table_has_the_names_that_are_asked_for():
    text = "".join(x.read_text() for x in Path(compat.__file__).parent.glob("*.py"))
    asked = set(re.findall(r'[gs]et_private\(\s*"(.*?)"', text))
    # The code uses parameters and an array's attribute without looking them up.
    implied = {name for name in PRIVATE_NAMES if "(" in name} | {"ArrayImpl._arrays"}
    assert asked == set(PRIVATE_NAMES) - implied


@pytest.mark.parametrize("name", ["lower_fun", "Traced.lower(_private_parameters)"])
def test_a_lost_name_is_reported_with_a_way_out(monkeypatch, capsys, name):
    # The row asks for another name, since JAX still needs the real one.
    other = re.sub(r"(\w+)(\)?)$", r"\1_gone\2", name)
    monkeypatch.setitem(PRIVATE_NAMES, name, PRIVATE_NAMES[name]._replace(name=other))
    assert run_guarded(click.Command("run", callback=lambda: get_private(name)), [])
    text = " ".join(capsys.readouterr().err.split())
    assert "a private part of jax cannot be imported" in text
    assert other in text.replace(" ", "")
    assert re.search("pip install .*jax==", text)


def test_a_lost_module_stops_only_what_needs_it(monkeypatch):
    monkeypatch.setitem(sys.modules, "jax._src.distributed", None)
    assert processes.get_process_index_and_count() == (0, 1)
    with pytest.raises(ImportError, match=r"global_state\.client.*\ninstall Diamond"):
        processes.get_coordination_client()
