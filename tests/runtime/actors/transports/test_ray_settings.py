"""The tests' Ray clusters ask no metadata server. Nothing is started here.

Ray 2.61 asks those servers in two places. Its API server does so even with usage
statistics off, and so does a node that has TPUs.
"""

import json
import subprocess
import sys
from unittest import mock

import pytest

from tests.helpers import transports


@pytest.fixture
def starts(monkeypatch):
    """The command and the environment of a head and of a node, with Ray mocked."""
    ray, popen = mock.MagicMock(), mock.MagicMock()
    popen.return_value.wait.return_value = 0
    monkeypatch.setitem(sys.modules, "ray", ray)
    monkeypatch.setitem(sys.modules, "ray.scripts", ray.scripts)
    monkeypatch.setattr(subprocess, "Popen", popen)
    monkeypatch.setattr(transports, "signal_node", lambda *_: False)
    monkeypatch.setenv("RAY_USAGE_STATS_ENABLED", "1")
    with transports.start_ray() as cluster:
        cluster.add_node("--num-cpus=1")
    head, node = ((call.args[0], call.kwargs["env"]) for call in popen.call_args_list)
    return head, node


def test_no_node_starts_the_api_server_or_reports_usage(starts):
    scripts = sys.modules["ray.scripts"].scripts
    for command, environment in starts:
        assert environment["RAY_USAGE_STATS_ENABLED"] == "0"
        server = scripts.services.start_api_server = mock.Mock()
        scripts.main = lambda: scripts.services.start_api_server()
        exec(command[command.index("-c") + 1], {})
        server.assert_not_called()


def test_no_node_looks_for_tpus(starts):
    for command, _ in starts:
        [option] = (x for x in command if x.startswith("--resources="))
        assert json.loads(option.partition("=")[2])["TPU"] == 0
