"""The line for a friend installs exactly the running Diamond, or else nothing."""

import json
import shlex
import shutil
import subprocess
import sys

import pytest

from diamond.dsl.load import load_stored
from diamond.runtime.base.storage.sites import RECORD_FILE
from diamond.runtime.base.system import origin
from diamond.runtime.cli import join_line
from diamond.runtime.cli.next_steps import describe_next_steps

COMMIT = "c0" * 20
DIGEST = "ab" * 32
URL = "https://example.org/ann/diamond.git"
PRIVATE = "private(epsilon = 3, delta = 1e-5, clip = 1)"
ARCHIVE = "https://example.org/diamond.zip"
PLAIN = "diamondc join CODE"
STAGES = """model transformer { }
data text { files = "a.txt" }
mesh { site = 2 }
parallelism { pipeline(microbatches = 1) over site }
"""


def from_git(url=URL, **fields):
    return {"url": url, "vcs_info": {"vcs": "git", "commit_id": COMMIT}, **fields}


def from_archive(url, **hashes):
    return {"url": url, "archive_info": {"hashes": hashes}}


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Returns a function that makes the running Diamond one from a given origin."""
    packages = tmp_path / "packages"
    record = packages / "diamondc-1.2.dist-info"
    record.mkdir(parents=True)
    (record / "METADATA").write_text("Name: diamondc\nVersion: 1.2\n")
    (packages / "diamond").mkdir()
    (packages / "diamond/api.py").write_text("first")
    monkeypatch.setattr(origin, "PACKAGE", packages / "diamond")
    monkeypatch.setattr(sys, "path", [str(packages), *sys.path])

    def write(fields):
        (record / "direct_url.json").write_text(json.dumps(fields))
        origin.find_pinned_url.cache_clear()

    yield write
    origin.find_pinned_url.cache_clear()


def format_line(run_dir, site=1):
    return join_line.format_join_line("CODE", run_dir=run_dir, site=site)


def read_requirement(line):
    *start, requirement, program, command, code = shlex.split(line)
    assert start == ["uv", "tool", "run", "--from"]
    assert [program, command, code] == PLAIN.split()
    return requirement


@pytest.mark.parametrize(
    ("fields", "url"),
    [
        (from_git(), f"git+{URL}@{COMMIT}"),
        (from_git("https://ann:key@a.org:8/d"), f"git+https://a.org:8/d@{COMMIT}"),
        (from_git("https://token@a.org/d"), f"git+https://a.org/d@{COMMIT}"),
        (from_git("ssh://git@a.org/d"), f"git+ssh://git@a.org/d@{COMMIT}"),
        (from_git("file:///a's $b%20c"), f"git+file:///a%27s%20%24b%20c@{COMMIT}"),
        (from_git(subdirectory="a b"), f"git+{URL}@{COMMIT}#subdirectory=a%20b"),
    ],
)
def test_the_line_is_pinned_and_has_no_credentials(install, tmp_path, fields, url):
    install(fields)
    assert read_requirement(format_line(tmp_path)) == f"diamondc[data,sites] @ {url}"


@pytest.mark.parametrize(
    "fields",
    [from_archive(ARCHIVE, sha256=DIGEST), from_archive(f"{ARCHIVE}#sha256={DIGEST}")],
    ids=["pip", "uv"],
)
def test_an_archive_is_named_with_its_hash_and_its_python(install, tmp_path, fields):
    install(fields)
    requirement = f"diamondc[data,sites] @ {ARCHIVE}#sha256={DIGEST}"
    assert format_line(tmp_path) == (
        f"uv tool run --from '{requirement}' --python '>=3.14' {PLAIN}"
    )


@pytest.mark.parametrize(
    "fields",
    [
        None,
        [],
        {"url": 1, "vcs_info": {"vcs": "git", "commit_id": COMMIT}},
        {"url": URL, "vcs_info": {"vcs": "hg", "commit_id": COMMIT}},
        {"url": URL, "vcs_info": {"vcs": "git", "commit_id": "main"}},
        {"url": "file:///gone", "dir_info": {}},
        from_archive("https://a.org/d.zip"),
        from_archive("https://a.org/d.zip?token=secret", sha256=DIGEST),
    ],
)
def test_an_unknown_origin_gives_the_plain_line(install, tmp_path, fields):
    install(fields)
    assert format_line(tmp_path) == PLAIN
    assert not join_line.explain_join_lines(tmp_path)


def test_other_code_than_the_installed_is_not_pinned(install, tmp_path, monkeypatch):
    install(from_git())
    monkeypatch.setattr(origin, "PACKAGE", tmp_path / "elsewhere/diamond")
    assert format_line(tmp_path) == PLAIN


def test_a_clone_counts_only_if_others_can_get_the_running_code(install, tmp_path):
    clone = tmp_path / "Ann's clone"
    shutil.copytree(origin.PACKAGE, clone / "diamond")

    def git(*words):
        command = ["git", "-c", "user.name=a", "-c", "user.email=a@a", *words]
        return subprocess.check_output(command, cwd=clone, text=True).strip()

    def find_url():
        install({"url": clone.as_uri(), "dir_info": {}})
        return origin.find_pinned_url()

    git("init", "--quiet")
    git("add", ".")
    git("commit", "--message=first")
    git("remote", "add", "origin", "https://ann:key@a.org/d")
    assert find_url() is None  # The commit has not been pushed.
    git("update-ref", "refs/remotes/origin/main", "HEAD")
    (clone / "my.diamond").touch()
    assert find_url() == f"git+https://a.org/d@{git('rev-parse', 'HEAD')}"
    for private in ("git@a.org:d", "/home/ann/d"):
        git("remote", "set-url", "origin", private)
        assert find_url() is None
    git("remote", "set-url", "origin", URL)
    for package in (clone / "diamond", origin.PACKAGE):
        (package / "api.py").write_text("second")
    assert find_url() is None  # The change has not been committed.
    git("commit", "--all", "--message=second")
    git("update-ref", "refs/remotes/origin/main", "HEAD")
    assert find_url()
    (origin.PACKAGE / "api.py").write_text("first")
    assert find_url() is None  # The clone has moved on since the installation.


@pytest.mark.parametrize(
    ("text", "site", "extras"),
    [
        (STAGES, 1, "data,sites"),
        (STAGES + "hardware { device = measured }", 1, "data,sites"),
        (STAGES + "hardware { device = rtx3090 }", 1, "cuda,data,sites"),
        (STAGES + "hardware { device = [rtx3090, v5e] }", 1, "data,sites,tpu"),
        (f"train {{ privacy = {PRIVATE} }}", 0, "data,privacy,sites"),
        ('data table { files = "a.xlsx"; target = y }', 0, "data,sites,statistics"),
    ],
)
def test_the_extras_follow_the_scheme(install, tmp_path, text, site, extras):
    install(from_git())
    (tmp_path / RECORD_FILE).parent.mkdir()
    (tmp_path / RECORD_FILE).write_text(json.dumps({"scheme": text}))
    assert f"diamondc[{extras}] @" in format_line(tmp_path, site)
    assert ("--python 3.14 " in format_line(tmp_path, site)) == ("privacy" in extras)
    lacks_device = "cuda" not in extras and "tpu" not in extras
    assert ("add `cuda`" in join_line.explain_join_lines(tmp_path)) == lacks_device


def test_a_url_on_this_machine_is_pointed_out(install, tmp_path):
    install(from_git("file:///srv/diamond"))
    assert "only on this machine" in join_line.explain_join_lines(tmp_path)


def test_the_next_commands_work_under_uv(install, tmp_path, monkeypatch):
    install(from_git())
    scheme = load_stored(STAGES)
    assert "  diamondc sample " in describe_next_steps(scheme, tmp_path)[1]
    monkeypatch.setattr(sys, "prefix", "/a b/archive-v0/x")
    monkeypatch.setattr(join_line, "find_version", {"jax-cuda13-plugin": "1"}.get)
    start = f"uv tool run --from 'diamondc[cuda,data,sites] @ git+{URL}@{COMMIT}'"
    assert f"{start} diamondc sample " in describe_next_steps(scheme, tmp_path)[1]
    install(None)
    assert join_line.format_program() == "'/a b/archive-v0/x/bin/diamondc'"
