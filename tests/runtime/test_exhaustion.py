"""A lack of memory is told from a lack of disk, and ends a run at once."""

import errno
from types import SimpleNamespace

import pytest

import diamond
from diamond.runtime.core.checkpoints.io_errors import wrap_io_errors
from diamond.runtime.core.training import backends
from diamond.runtime.failures import RunError, is_out_of_memory

TENSORSTORE = "RESOURCE_EXHAUSTED: Failed writing: \"d/94\" [os_error_code='{}']"


@pytest.mark.parametrize(
    ("code", "reason"),
    [(errno.ENOSPC, "no space left"), (errno.EDQUOT, "quota"), (errno.EMFILE, "files")],
)
def test_a_limit_of_the_disk_is_no_lack_of_memory(code, reason):
    with (
        pytest.raises(RunError, match=f"not saved: .*{reason}"),
        wrap_io_errors("not saved"),
    ):
        raise ValueError(TENSORSTORE.format(code))
    assert is_out_of_memory(ValueError(TENSORSTORE.format(errno.ENOMEM)))


def test_a_state_beyond_the_hosts_memory_is_not_allocated(tmp_path, monkeypatch):
    monkeypatch.setattr(backends, "find_host_memory", lambda: 2**20)
    monkeypatch.setattr(
        backends.psutil, "swap_memory", lambda: SimpleNamespace(total=0)
    )
    monkeypatch.setattr(diamond.Program, "init", None)
    # One replica would fit, with 0.5 MiB for its parameters and Adam's moments.
    scheme = diamond.loads("""model mlp { width = 512; layers = 1 }
        data digits { batch = 8 }; train { optimizer = adam(lr = 0.1) }
        mesh { site = 4 }; replicas over site { consistency = local(every = 2) }""")
    with pytest.raises(RunError, match=r"(?s)out of memory.*planned memory"):
        diamond.run(scheme, tmp_path, progress=False)
