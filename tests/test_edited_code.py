"""Runs, comparisons and sweeps do not pass off a former code's result as a new one."""

import sys
import warnings
from pathlib import Path
from types import SimpleNamespace

import optax
import pytest

import diamond
from diamond.dsl.diagnostics.source import Source
from diamond.runtime.assembly.session import _check_same_code
from diamond.runtime.core.checkpoints import identity
from diamond.runtime.failures import SetupError
from diamond.runtime.tools.comparison.curves import Target
from diamond.runtime.tools.comparison.identity import TrainingIdentity, hash_plugins
from diamond.runtime.tools.comparison.journal import Journal
from diamond.runtime.tools.comparison.names import name_training
from diamond.runtime.tools.comparison.trials import Trainer
from diamond.runtime.tools.sweeps.search import Options, Search, load_subject
from tests.helpers.own_optimizer import register_optimizer
from tests.runtime.core.tasks.test_code_digests import digest

TEXT = "model mlp { width = 4; layers = 0 }\ndata digits { batch = 8 }\n"


def test_a_run_warns_of_another_optimizer(tmp_path):
    def run(rate, steps):
        scheme = diamond.loads(f"{TEXT}train {{ steps = {steps} }}")
        return diamond.run(scheme, tmp_path, optimizer=optax.sgd(rate), progress=False)

    run(0.1, steps=1)
    with pytest.warns(UserWarning, match="the optimizer changed .* the former code"):
        run(0.2, steps=1)
    with pytest.warns(UserWarning, match="the optimizer changed .* the new code"):
        assert run(0.2, steps=2).steps == 2
    with warnings.catch_warnings(action="error", category=UserWarning):
        run(0.2, steps=2)


def test_processes_with_other_code_stop():
    own, other = digest(lambda x: x / 2), digest(lambda x: x / 3)
    peers = SimpleNamespace(all_gather=lambda value: [value, value, other])
    with pytest.raises(SetupError, match="processes 0 and 2 differ in the loss"):
        _check_same_code(SimpleNamespace(code_digests=own, peers=peers))


def name_comparison(folder):
    scheme = diamond.loads(TEXT + "train { optimizer = mine(lr = 0.1) }")
    trainer = Trainer(Target(1), Journal([folder / "journal"], print))
    return trainer.inspect("", scheme, Path()).digest


def name_search(folder):
    text = TEXT + "vary { train.optimizer = [sgd(lr = 0.1), mine(lr = 0.1)] }"
    subject = load_subject(Source("s.diamond", text), (), is_alone=True)
    search = Search(subject, Options(folder), print)
    search.open_journal()
    return search.directory


@pytest.mark.parametrize("find_name", [name_comparison, name_search])
def test_a_journal_follows_edits_but_no_upgrade(find_name, tmp_path, monkeypatch):
    def name(factor):
        with register_optimizer(lambda lr: optax.sgd(lr * factor)):
            return find_name(tmp_path)

    first = name(1.0)
    assert name(0.5) != first
    upgraded = identity.read_versions() | {"jax": "9.0"}
    monkeypatch.setattr(identity, "read_versions", upgraded.copy)
    assert name(1.0) == first


def test_results_of_unknown_code_are_used_with_a_warning_until_an_edit():
    journal = Journal([], print)
    journal.put(("curve", "abcdef", 0), [[1, 0.5]])  # Format 2 has no record.

    def name(function, **fields):
        training = TrainingIdentity("", digest(function, **fields), former="abcdef")
        return name_training(training, journal)

    for function, libraries in [(lambda x: x + x, "old"), (lambda x: 2 * x, "new")]:
        with pytest.warns(UserWarning, match="the loss could not be compared"):
            assert name(function, libraries=libraries) == "abcdef"
    assert name(lambda x: x * x, libraries="new") != "abcdef"


def test_comments_and_docstrings_are_no_part_of_a_plugin(tmp_path, monkeypatch):
    file = tmp_path / "commented.py"
    monkeypatch.setitem(sys.modules, file.stem, SimpleNamespace(__file__=str(file)))

    def hash_text(text):
        file.write_text(text)
        return hash_plugins([str(file)]).statements

    assert hash_text("x=1") == hash_text('"""About."""\nx = 1  # one\n')
    assert hash_text("x=1") != hash_text("x=2")
