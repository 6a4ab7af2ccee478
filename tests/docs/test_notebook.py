"""The tutorial for researchers runs in a Jupyter kernel as its page shows."""

import json
import os
import sys
from pathlib import Path

import pytest

from docs.generate.notebook import CELL, format_notebook
from tests.helpers.launching import environment
from tests.helpers.shown import assert_shown_with_losses

PAGE = Path("docs/tutorials/algorithms.md").read_text(encoding="utf-8")
NOTEBOOK = Path("docs/tutorials/algorithms.ipynb")


def test_the_notebook_is_that_of_the_page(golden) -> None:
    golden(NOTEBOOK, format_notebook(PAGE))


@pytest.fixture
def kernel(tmp_path, monkeypatch):
    """A client of a kernel in this Python, whose sockets are files in a folder."""
    # On the path of all tests, Flax would import IPython in every process.
    jupyter = Path(sys.prefix, "jupyter")
    monkeypatch.syspath_prepend(jupyter)
    monkeypatch.setenv("PYTHONPATH", str(jupyter), prepend=os.pathsep)
    pytest.importorskip("ipykernel", reason="needs Jupyter")
    from jupyter_client import KernelManager
    from jupyter_client.kernelspec import KernelSpecManager

    manager = KernelManager(
        # A kernel that the user has installed could belong to another Python.
        kernel_spec_manager=KernelSpecManager(kernel_dirs=[]),
        transport="ipc",
        ip=str(tmp_path / "socket"),
        connection_file=str(tmp_path / "kernel.json"),
    )
    folders = dict.fromkeys(["IPYTHONDIR", "XDG_CACHE_HOME"], str(tmp_path))
    manager.start_kernel(cwd=tmp_path, env=environment() | folders)
    client = manager.client()
    try:
        client.start_channels()
        client.wait_for_ready()
        yield client
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)


def run_cell(kernel, code: str) -> dict[str, str]:
    """Returns what a cell shows, by its media type."""
    shown = {"text/plain": ""}

    def collect(message) -> None:
        content = message["content"]
        shown.update(content.get("data", {}))
        if content.get("name") == "stdout":
            shown["text/plain"] += content["text"]

    # The limit only keeps a kernel that has died from blocking the test for ever.
    reply = kernel.execute_interactive(code, output_hook=collect, timeout=1800)
    assert reply["content"]["status"] == "ok", reply["content"]
    return shown


@pytest.mark.slow
def test_the_notebook_runs(kernel) -> None:
    cells = json.loads(NOTEBOOK.read_text(encoding="utf-8"))["cells"]
    codes = ["".join(cell["source"]) for cell in cells if cell["cell_type"] == "code"]
    outputs = [run_cell(kernel, code) for code in codes]
    print(*(output["text/plain"] for output in outputs), sep="\n")
    for (_, shown), output in zip(CELL.findall(PAGE), outputs, strict=True):
        assert_shown_with_losses(shown, output["text/plain"])
    _, table, figure, *_ = outputs
    assert table["text/html"].count("<tr>") == 1 + 3 * 3
    assert len(figure["image/png"]) > 10_000
