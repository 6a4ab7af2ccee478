"""The command in this process, and a scheme for it."""

import pytest

from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.guard import run_guarded

GOOD = """\
scheme tiny

model mlp {
  width  = 8
  layers = 1
}

data digits { batch = 32 }

train {
  optimizer = adam(learning_rate = 0.01)
  steps     = 12
}

mesh {
  site = 2
  host = 2
}

replicas over site {
  consistency = local(every = 3)
  compression = int8(block = 64)
}

replicas over host { }
"""


@pytest.fixture
def scheme(tmp_path):
    path = tmp_path / "tiny.diamond"
    path.write_text(GOOD)
    return path


@pytest.fixture
def call(capsys):
    """Runs the command in this process: exit code, stdout, stderr."""

    def called(*arguments):
        code = run_guarded(diamondc, [str(each) for each in arguments])
        return code, *capsys.readouterr()

    return called


@pytest.fixture
def figures(monkeypatch):
    """The figures that have been saved."""
    from matplotlib.figure import Figure

    saved, save = [], Figure.savefig

    def record(figure, path):
        saved.append(figure)
        save(figure, path)

    monkeypatch.setattr(Figure, "savefig", record)
    return saved
