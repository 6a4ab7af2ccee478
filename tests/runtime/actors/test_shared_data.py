"""A member starts only if it sees the data that the launcher has seen."""

from unittest import mock

import pytest

from diamond.dsl.load import load_text
from diamond.runtime.actors import roles
from diamond.runtime.actors.launch import launch_islands
from diamond.runtime.base.console.progress import NoProgress
from diamond.runtime.failures import SetupError
from tests.helpers.studies import write_table

TEXT = """
model mlp { width = 4 }
data table { files = "a.csv"; inputs = [age]; target = sick; batch = 4 }
mesh { site = 2 }
replicas over site {}
"""


def test_a_member_with_other_data_refuses_to_start(tmp_path, monkeypatch):
    scheme, run_dir = load_text(TEXT)[0], tmp_path / "run"
    for node, seed in ("head", 0), ("same", 0), ("other", 1):
        (tmp_path / node).mkdir()
        write_table(tmp_path / node / "a.csv", seed)
    compile_member = mock.Mock()
    monkeypatch.setattr(roles, "compile_member", compile_member)

    def start_members(*_):  # Python 3.14 passes the transport, and 3.15 does not.
        roles.run_member(scheme, tmp_path / "same", run_dir, None, None, is_stage=False)
        compile_member.assert_called_once()
        roles.run_member(
            scheme, tmp_path / "other", run_dir, None, None, is_stage=False
        )
        pytest.fail("the member has started")

    transport = mock.MagicMock()
    transport.__enter__.side_effect = start_members
    with pytest.raises(SetupError, match="differs from the launcher's"):
        launch_islands(
            scheme,
            transport,
            NoProgress(),
            root=tmp_path / "head",
            run_dir=run_dir,
            min_members=1,
            num_spares=0,
            max_restarts=0,
        )
