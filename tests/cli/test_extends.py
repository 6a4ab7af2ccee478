"""The commands and the Python API on a scheme that extends another."""

import json

import pytest

import diamond
from diamond.runtime.cli.commands.join import _load_served_scheme

BASE = """\
let n = 2
model mlp { width = 8; layers = 1 }
data digits { batch = n * 16 }
train { steps = 2; optimizer = adam(lr = 0.01) }
mesh { site = n }
replicas over site { }
hardware { link site = 2 Mbit/s / n, 5 ms; device = a100 }
"""
CHILD = 'extends "../base.diamond"\nreplicas over site { compression = cast }\n'


@pytest.fixture
def base(tmp_path):
    path = tmp_path / "base.diamond"
    path.write_text(BASE)
    return path


@pytest.fixture
def child(base):
    path = base.parent / "study" / "child.diamond"
    path.parent.mkdir()
    path.write_text(CHILD)
    return path


def test_python_finds_the_base_and_a_served_text_does_not(base, child):
    scheme = diamond.load(child, "n=4")
    assert scheme.data.batch == 64
    assert diamond.loads(f"scheme child\n{CHILD}", "n=4", root=child.parent) == scheme
    with pytest.raises(diamond.SchemeError, match="only a file on this machine"):
        _load_served_scheme(f'extends "{base}"', None)
    base.unlink()
    assert _load_served_scheme(str(scheme), None) == scheme


def test_plan_writes_into_the_child(call, base, child):
    base.write_text(text := BASE.replace("steps = 2", "steps = 2; remat = auto"))
    code, _, err = call("plan", child, "--write")
    assert code == 0, err
    assert base.read_text() == text and "remat = " in child.read_text()
    assert call("check", child)[0] == 0


def test_a_run_notices_a_changed_base_and_outlives_it(call, base, child, tmp_path):
    run = "--engine", "reference", "--out", tmp_path / "run"
    assert call("run", child, *run)[0] == 0
    base.write_text(BASE.replace("width = 8", "width = 16"))
    code, _, err = call("run", child, *run)
    assert code and "width" in err
    base.unlink()
    code, _, err = call("run", child, *run)
    assert code and "--emit scheme" in err
    code, stored, err = call("compile", tmp_path / "run", "--emit", "scheme")
    assert code == 0, err
    child.write_text(stored)
    code, out, err = call("run", child, *run, "--set=train.steps=3", "--format=json")
    assert code == 0, err
    assert "resum" in err and json.loads(out)["steps"] == 3


def test_the_workers_of_launch_keep_the_base_that_it_read(
    call, base, child, tmp_path, monkeypatch
):
    def restart_after_an_edit(config):
        base.write_text(BASE.replace("steps = 2", "steps = 3"))
        words = config.command[config.command.index("run") :]
        code, out, err = call(*words, "--engine=reference", "--format=json")
        assert code == 0, err
        steps.append(json.loads(out)["steps"])

    steps = []
    target = "diamond.runtime.base.supervisor.supervise"
    monkeypatch.setattr(target, restart_after_an_edit)
    code, _, err = call("launch", child, "--hosts=2", "--out", tmp_path / "run")
    assert (code, steps) == (0, [2]), err


def test_an_override_is_told_of_a_similar_constant(call, base):
    base.write_text("let nodes = 2; mesh { node = nodes }; replicas over node { }")
    assert "did you mean `nodes`?" in call("check", base, "--set=node=4")[2]


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ('data table { files = "d.csv"; target = y }', "d.csv"),
        ('data table { files = "**/d*.csv"; target = y }', "a/d1.csv"),
        ('data table { files = "t.csv"; held_out = "d.csv"; target = y }', "d.csv"),
        ('data arrays { file = "{site}.npz"; partition = files }', "1.npz"),
        ('data text { sources = [source(name = a, files = "d.txt")] }', "d.txt"),
        ('data text { tokenizer = "d.json" }', "d.json"),
        ('let path = "d.csv"; data table { files = path; target = y }', "d.csv"),
    ],
)
def test_a_path_that_both_folders_have_is_ambiguous(base, child, text, name):
    base.write_text(f"{text}\nmesh {{ site = 2 }}; replicas over site {{ }}")
    own, inherited = child.parent / name, base.parent / name
    own.parent.mkdir(exist_ok=True)
    own.touch()
    if "**" not in text:  # The base's pattern would reach into the child's folder.
        diamond.load(child)
    inherited.parent.mkdir(exist_ok=True)
    inherited.touch()
    with pytest.raises(diamond.SchemeError, match=r"base.diamond:1:.* is ambiguous"):
        diamond.load(child)
    scheme = diamond.load(child, root=base.parent)
    child.write_text(f"{CHILD}{text}")
    assert diamond.load(child) == scheme


def test_the_commands_name_an_ambiguous_path(call, base, child, monkeypatch):
    table = 'table { files = "d.csv"; target = y; batch = 4 }'
    base.write_text(BASE.replace("digits { batch = n * 16 }", table))
    (base.parent / "d.csv").write_text("x,y\n" + "1,0\n2,1\n" * 20)
    code, out, err = call("check", child)
    assert code == 0 and "lies beside this base" in out + err
    (own := child.with_name("d.csv")).touch()
    for command in ("check", "explain", "run"):
        code, out, err = call(command, child)
        assert code and "is ambiguous" in out + err and "--data-root" in out + err
    assert call("compile", child, "--emit=scheme", "--data-root", base.parent)[0] == 0
    monkeypatch.chdir(child.parent)
    with pytest.raises(diamond.SchemeError, match="is ambiguous"):
        diamond.loads(CHILD)
    diamond.load(child, 'data.files="d.csv"')
    own.unlink()
    own.symlink_to(base.parent / "d.csv")
    diamond.load(child)
