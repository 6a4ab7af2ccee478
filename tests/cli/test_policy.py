"""`--policy`: a site refuses a scheme that would send more than it allows."""

import json

import pytest


@pytest.fixture
def policy(tmp_path):
    """Writes the policy of a site."""

    def write(text):
        path = tmp_path / "site.diamond"
        path.write_text(text)
        return path

    return write


@pytest.mark.parametrize("command", ["check", "run", "launch"])
def test_a_scheme_is_refused_before_its_data_is_opened(
    call, scheme, policy, tmp_path, command
):
    text = scheme.read_text().replace("digits {", 'arrays { file = "missing.npz";')
    scheme.write_text(text)
    hosts = ["--hosts", 2] if command == "launch" else []
    allowed = policy("policy { every = 10; compression = [int4] }")
    code, _, err = call(command, scheme, *hosts, "--policy", allowed)
    assert code == 1
    assert "every 3 steps, but the policy allows at most one exchange every 10" in err
    assert "the policy does not allow `compression = int8`" in err
    assert "missing.npz" not in err
    assert not (tmp_path / "runs").exists()


def test_a_scheme_that_keeps_to_the_policy_trains(call, scheme, policy, tmp_path):
    allowed = policy("policy { every = 3; compression = [int8]; bytes = 1 MB }")
    assert call("check", scheme, "--policy", allowed)[0] == 0
    arguments = ("--policy", allowed, "--out", tmp_path / "run", "--format", "json")
    code, out, _ = call("run", scheme, *arguments)
    assert code == 0
    assert json.loads(out)["steps"] == 12


def test_a_run_sends_no_more_bytes_than_allowed(call, scheme, policy, tmp_path):
    allowed = policy("policy { bytes = 1 kB }")
    arguments = ("--policy", allowed, "--out", tmp_path / "run")
    code, _, err = call("run", scheme, *arguments)
    assert code == 1
    assert "would leave this site in 12 steps, and its policy allows 1000 B" in err


def test_a_run_goes_on_another_day(call, scheme, policy, tmp_path, monkeypatch):
    allowed = policy("policy { daily = 4 kB }")
    arguments = ("run", scheme, "--policy", allowed, "--out", tmp_path / "run")
    code, _, err = call(*arguments)
    assert code == 3
    assert "allows 3.91 KiB a day" in err
    assert "the checkpoint of step 3 is kept" in err
    assert call(*arguments)[0] == 3
    monkeypatch.setattr("diamond.runtime.policy.ledger.DAY_SECONDS", 0)
    code, _, err = call(*arguments)
    assert code == 0
    assert "resuming from the checkpoint of step 3" in err


def test_actors_refuse_what_they_do_not_certify(call, scheme, policy):
    allowed = policy("policy { every = 3 }")
    arguments = ("--hosts", 2, "--engine", "actors", "--policy", allowed)
    code, _, err = call("launch", scheme, *arguments)
    assert code == 2
    assert "--policy needs the mesh engine" in err


def test_a_policy_is_checked_like_a_scheme(call, scheme, policy):
    code, _, err = call("check", scheme, "--policy", policy("policy { evry = 3 }"))
    assert code == 1
    assert "did you mean `every`?" in err
    code, _, err = call("check", scheme, "--policy", policy("mesh { a = 1 }"))
    assert "has no `policy` block" in err
    assert code == 2
