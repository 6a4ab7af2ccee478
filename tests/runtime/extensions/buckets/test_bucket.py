"""Drives the real clients against a mock on loopback."""

import contextlib
import email.utils
import json
import shutil
import ssl
import subprocess
import threading
import time
import types
from pathlib import Path

import pytest

from diamond.runtime.assembly.run_storage import open_to_read
from diamond.runtime.base.storage.bucket_paths import PIECE_BYTES
from diamond.runtime.base.storage.lock import find_owner
from diamond.runtime.extensions.buckets import bucket as bucket_module
from diamond.runtime.extensions.buckets import clients, silence
from diamond.runtime.extensions.buckets.bucket import NUM_THREADS, Bucket, Entry
from diamond.runtime.extensions.buckets.lease import Lease, LeaseLostError
from diamond.runtime.failures import SetupError

RUN = Path("s3/lab/run")
LISTING = "<ListBucketResult>%s</ListBucketResult>"
OBJECT = "<Contents><Key>%s</Key><Size>2</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"  # noqa: E501
REQUESTS = {
    "list": lambda bucket, path: bucket.list_all(),
    "delete": lambda bucket, path: bucket.delete(["a"]),
    "write": lambda bucket, path: bucket.write("a", b"a", None),
    "read": lambda bucket, path: bucket.download(
        "a", Entry(1, 0, {"e_tag": "1"}), path
    ),
}


def error(code):
    return f"<Error><Key>run/a</Key><Code>{code}</Code><Message>No</Message></Error>"


def refuse_deletion(code):
    return 200, f"<DeleteResult>{error(code)}</DeleteResult>"


def catch(action):
    with pytest.raises(SetupError) as caught:
        action()
    assert "127.0.0.1" not in str(caught.value)
    return caught.value.exit_code, str(caught.value)


@pytest.mark.parametrize(
    ("request_", "reply", "code", "text"),
    [
        ("delete", refuse_deletion("AccessDenied"), 2, "access is denied"),
        ("delete", refuse_deletion("InternalError"), 69, "out of order"),
        ("delete", (501, error("NotImplemented")), 2, "AWS_DISABLE_BULK_DELETE"),
        ("write", (501, error("NotImplemented")), 2, "no conditional writes"),
        ("write", (409, error("ConditionalRequestConflict")), 69, "overloaded"),
        ("write", (400, error("RequestTimeout")), 69, "overloaded"),
        ("write", (403, error("RequestTimeTooSkewed")), 2, "this host's clock"),
        ("read", (403, error("InvalidObjectState")), 2, "has been archived"),
        ("read", (200, "decompressed"), 2, "upload it uncompressed"),
        ("list", (200, "<html>Log in"), 2, "not that of a store"),
        ("list", (200, "<", {"Content-Length": 9}), 69, "does not answer"),
        ("list", (429, ""), 69, "overloaded"),
        ("list", (200, LISTING % OBJECT % "run/a//b"), 2, "'run/a//b'"),
        ("list", (200, LISTING % OBJECT % "run/a/./b"), 2, "'run/a/./b'"),
    ],
)
def test_only_an_error_that_may_pass_is_worth_a_restart(
    service, tmp_path, request_, reply, code, text
):
    service.reply = lambda request: reply
    exit_code, message = catch(lambda: REQUESTS[request_](Bucket(RUN), tmp_path / "a"))
    assert exit_code == code
    assert text in message


@pytest.mark.skipif(not shutil.which("openssl"), reason="needs OpenSSL")
def test_an_unknown_certificate_is_no_outage(service, tmp_path, monkeypatch):
    command = "openssl req -x509 -newkey ed25519 -nodes -keyout k -out c -subj /CN=a"
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "c", tmp_path / "k")
    service.finish_request = lambda x, _: context.wrap_socket(x, server_side=True)
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://{service.address}")
    exit_code, message = catch(Bucket(RUN).list_all)
    assert exit_code == 2
    assert "AWS_CA_BUNDLE" in message


@pytest.mark.parametrize("refusal", [(400, error("ExpiredToken")), (403, "")])
def test_renewed_keys_are_read(service, tmp_path, monkeypatch, refusal):
    def log_in(key):
        text = f"[lab]\naws_access_key_id = {key}\naws_secret_access_key = madeup\n"
        (tmp_path / "keys").write_text(text)
        service.reply = lambda x: (
            (200, "") if key in x.headers["Authorization"] else refusal
        )

    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.setenv("AWS_PROFILE", "lab")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "keys"))
    log_in("FIRST")
    bucket = Bucket(RUN)
    assert bucket.find("a")
    log_in("SECOND")
    assert bucket.find("a")


@pytest.mark.parametrize("source", ["host", "container", "pod", "google"])
@pytest.mark.parametrize(("status", "code"), [(503, 69), (404, 2)])
def test_a_login_service_that_is_away_is_worth_a_restart(
    service, tmp_path, monkeypatch, source, status, code
):
    url = f"http://{service.address}"
    (tmp_path / "token").write_text("madeup")
    variables = {
        "host": {"AWS_EC2_METADATA_DISABLED": "false"},
        "container": {"AWS_CONTAINER_CREDENTIALS_FULL_URI": url},
        "pod": {
            "AWS_WEB_IDENTITY_TOKEN_FILE": str(tmp_path / "token"),
            "AWS_ROLE_ARN": "arn:aws:iam::000000000000:role/madeup",
        },
    }
    monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", url)
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.setattr("botocore.utils.ContainerMetadataFetcher.SLEEP_TIME", 0)
    for name, value in variables.get(source, {}).items():
        monkeypatch.setenv(name, value)
    service.reply = lambda request: (status, f"<Response>{error('No')}</Response>")
    location = Path("gs/lab/run") if source == "google" else RUN
    assert catch(lambda: Bucket(location).list_all())[0] == code


def test_a_metadata_service_that_fails_once_is_asked_again(service, monkeypatch):
    keys = dict.fromkeys(("AccessKeyId", "SecretAccessKey", "Token"), "madeup")
    keys["Expiration"], failures = "2999-01-01T00:00:00Z", [(503, "")]

    def reply(request):
        if request.path.endswith("credentials/"):
            return failures.pop() if failures else (200, "role")
        return 200, json.dumps(keys) if request.path.endswith("role") else "token"

    monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", f"http://{service.address}")
    monkeypatch.delenv("AWS_EC2_METADATA_DISABLED")
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    service.reply = reply
    assert Bucket(RUN).find("a")


@pytest.mark.parametrize("host", ["store.invalid", "lab.store.invalid"])
@pytest.mark.parametrize("source", ["profile", "variable"])
def test_the_bucket_may_go_into_the_hosts_name(
    service, tmp_path, monkeypatch, host, source
):
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://{host}")  # It is never contacted.
    if source == "profile":
        (tmp_path / "config").write_text(
            "[default]\ns3 =\n  addressing_style = virtual"
        )
        monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    else:
        monkeypatch.setenv("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true")
    config = clients.connect("s3", "lab", 1).config
    assert config["endpoint"] == "https://lab.store.invalid"
    assert config["virtual_hosted_style_request"] == "true"


@pytest.mark.parametrize("offset", [-600, 600])
@pytest.mark.parametrize(("age", "is_alive"), [(0, True), (600, False)])
def test_a_lease_is_as_old_as_the_store_says(service, offset, age, is_alive):
    now = time.time() + offset
    dates = {"Date": now, "Last-Modified": now - age}
    headers = {k: email.utils.formatdate(v, usegmt=True) for k, v in dates.items()}

    def reply(request):
        if "list-type" in request.path:
            return 200, LISTING % OBJECT % "run/run.lock"
        return 200 if "run.lock" in request.path else 403, '{"host": "other"}', headers

    service.reply = reply
    assert bool(find_owner(open_to_read("s3://lab/run"))) == is_alive


@pytest.mark.parametrize("size", [2**20, PIECE_BYTES, 5 * PIECE_BYTES])
@pytest.mark.parametrize("num_processes", [1, 8])
def test_pieces_get_through_a_link_of_one_megabit(monkeypatch, size, num_processes):
    needed, limits = 8 * size * NUM_THREADS * num_processes / 1e6, []

    class Client:
        def __init__(self, protocol, name, seconds, *_):
            self.config, self.seconds = {}, seconds

        def put(self, name, data, mode):
            limits.append(self.seconds)
            if self.seconds < needed:
                raise OSError("HttpError { kind: Timeout")
            return {}

    monkeypatch.setattr(clients, "connect", Client)
    Bucket(RUN).write("a", bytes(size), None)
    assert len(limits) <= (1 if num_processes == 1 else 3)


def test_an_upload_that_runs_out_of_time_gets_more(service, monkeypatch):
    requests, has_returned = [], threading.Event()

    def reply(request):
        requests.append(request)
        if len(requests) == 1:
            has_returned.wait()
        return 200, ""

    service.reply = reply
    monkeypatch.setattr(bucket_module, "QUICK_SECONDS", 0.5)
    monkeypatch.setattr(bucket_module, "SLOW_BYTES_PER_SECOND", 2**21)
    try:
        assert Bucket(RUN).write("a", bytes(2**17), None)["e_tag"]
    finally:
        has_returned.set()


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_deletion_is_repeated_only_under_the_lease(service, monkeypatch, is_lost):
    monkeypatch.setitem(clients.RETRIES, "max_retries", 2)
    deletions = []

    def reply(request):
        if request.command == "GET":
            return 200, f'{{"writer": "{"next" if is_lost and deletions else "own"}"}}'
        deletions.append(request)
        done = "<DeleteResult><Deleted><Key>run/a</Key></Deleted></DeleteResult>"
        return (503, "") if len(deletions) == 1 else (200, done)

    service.reply = reply
    with pytest.raises(LeaseLostError) if is_lost else contextlib.nullcontext():
        Lease(Bucket(RUN), "own").delete(["a"])
    assert len(deletions) == (1 if is_lost else 2)


@pytest.mark.parametrize(("size", "expected"), [(1, 60), (2**20, 0)])
def test_only_a_small_request_shows_silence(memory, monkeypatch, size, expected):
    clock, seen = types.SimpleNamespace(monotonic=lambda: 100), []
    monkeypatch.setattr(silence, "time", clock)
    bucket = Bucket(RUN)

    def stall(name):
        clock.monotonic = lambda: 160
        seen.append(bucket.silence.count_seconds())
        bucket.list_folder()  # Another answer ends the silence.
        seen.append(bucket.silence.count_seconds())

    memory.before = stall
    bucket.write("a", bytes(size), None)
    assert seen == [expected, 0]
