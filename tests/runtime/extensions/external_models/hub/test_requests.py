"""A request outlasts a busy Hub, ends in bounded time, and names why it has failed."""

import itertools
import json
import sys
import uuid

import huggingface_hub
import pytest
from huggingface_hub import constants

from diamond.runtime.base.system.notes import WarningNote
from diamond.runtime.extensions.external_models.hub import client, listing, retries
from diamond.runtime.extensions.external_models.hub.causes import UnreachableError
from diamond.runtime.extensions.external_models.hub.folder import fetch_small_files
from diamond.runtime.failures import DataError

SHARD = "0.safetensors"
BUSY = (503, {})


def limit(seconds, remaining=0):
    return 429, {"RateLimit": f'"resolvers";r={remaining};t={seconds}'}


@pytest.fixture
def fetch(model, tmp_path):
    """Fetches the small files and a shard by the model's name, and returns warnings."""

    def fetch():
        notes = []
        found = client.resolve_model(model.repo, notes.append)
        fetch_small_files(found, tmp_path / "base", notes.append).fetch([SHARD])
        return [note for note in notes if isinstance(note, WarningNote)]

    return fetch


@pytest.mark.parametrize("part", ["/resolve/main/", "/tree/", "/storage/"])
def test_each_request_waits_as_it_is_told_and_says_so(hub, fetch, part):
    hub.answers[part] = [BUSY, limit(25), (503, {"Retry-After": 99}), limit(70, 9)]
    warnings = fetch()
    assert hub.waits == [1, 26, 100, 8]
    lengths = [text.partition("; trying again in ")[2] for text in warnings]
    assert lengths == ["1 s", "26 s", "1:40", "8 s"]
    assert "`hf auth login`" in warnings[1] and "broken off" not in str(warnings)


@pytest.mark.parametrize(
    ("answer", "waits", "text"),
    [
        (BUSY, [1, 2, 4, 8, 8], r"status 503\): .* again later"),
        (limit(299), [300] * 5, "`hf auth login`: run this command again in 4:59"),
        (limit(86400), [], "again in 24:00:00"),
        (limit("9" * 400), [], "limit on requests"),
        ((429, {"Retry-After": "9" * 5000}), [], "limit on requests"),
        ((429, {"Retry-After": "Fri, 31 Dec 9999 23:59:59 GMT"}), [], "again in"),
        ((429, {"Retry-After": "-1"}), [1, 2, 4, 8, 8], "again later"),
    ],
)
def test_waiting_has_an_end(hub, answer, waits, text):
    hub.answers["/"] = [answer] * 9
    with pytest.raises(DataError, match=text):
        client.resolve_model("owner/model", print)
    assert hub.waits == waits


def test_a_download_that_has_begun_waits_for_a_night(hub, fetch):
    hub.faults[SHARD] = ["cut"]
    hub.answers["/storage/"] = [None, *[BUSY] * 7, *[limit(3599)] * 20]
    with pytest.raises(DataError, match="limit on requests"):
        fetch()
    assert hub.waits == [1, 2, 4, 8, 16, 32, 60, 60, *[3600] * 11]


def test_a_wait_can_be_interrupted(hub, fetch, monkeypatch):
    def interrupt(seconds):
        raise KeyboardInterrupt

    monkeypatch.setattr(retries, "sleep", interrupt)
    hub.answers["/storage/"] = [limit(200)]
    with pytest.raises(KeyboardInterrupt):
        fetch()
    assert not fetch()


def test_a_site_waits_for_a_busy_hub_but_not_for_an_absent_one(hub, fetch, tmp_path):
    fetch()
    hub.answers["/tree/"] = [BUSY]
    for hub.is_down in (False, True):
        (tmp_path / "base" / listing.CONFIRMED_FILE).unlink()
        for path in tmp_path.glob(f"cache/**/{listing.LISTING_FILE}"):
            path.unlink()
        warnings = fetch()
        assert ("only a coordinator's word" in str(warnings)) == hub.is_down
    assert hub.waits == [1]


@pytest.mark.parametrize("part", ["/resolve/main/", "/tree/"])
def test_a_stalled_request_is_given_up(hub, model, tmp_path, part, monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 10**9)
    monkeypatch.setattr(retries, "MAX_ANSWER_SECONDS", 0.2)
    monkeypatch.setattr(client, "monotonic", lambda: 0)
    hub.answers[part] = ["stall"]
    notes = []
    found = client.resolve_model(model.repo, notes.append)
    fetch_small_files(found, tmp_path / "base", notes.append)
    assert "(timed out); trying again in 1 s" in notes[0]


def test_a_repetition_gets_more_time(hub, monkeypatch):
    def request(timeout):
        timeouts.append(timeout)
        raise UnreachableError("it is slow")

    timeouts = []
    monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 10)
    with pytest.raises(UnreachableError):
        retries.retry(request, retries.USUAL, print)
    assert timeouts == [10, *[50] * 5]


def test_a_list_that_trickles_is_given_up(fetch, monkeypatch):
    monkeypatch.setattr(client, "monotonic", itertools.count(step=100).__next__)
    with pytest.raises(DataError, match=r"list of files .*\(it arrives too slowly\)"):
        fetch()


def test_only_the_page_that_has_failed_is_repeated(hub, fetch, tmp_path):
    hub.page_size = 4
    hub.answers["/tree/"] = [None, BUSY]
    fetch()
    assert sum("/tree/" in path for path, _ in hub.requests) == 4
    assert "tokenizer.json" in listing.read_listing(tmp_path / "base")


def test_a_page_on_another_host_gets_no_token(hub, model, fetch, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "made-up")
    url = f"{hub.storage_url}/api/models/{model.repo}/tree/{model.commit}"
    hub.answers["/tree/"] = [(200, {"Link": f'<{url}>; rel="next"'}, b"[]")]
    fetch()
    tokens = [x["Authorization"] for path, x in hub.requests if "/tree/" in path]
    assert tokens == ["Bearer made-up", None]


def test_a_redirect_to_the_hub_itself_keeps_the_token(hub, fetch, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "made-up")
    monkeypatch.setattr(client, "HUB_URLS", [hub.storage_url])
    fetch()
    tokens = [x["Authorization"] for path, x in hub.requests if "/storage/" in path]
    assert tokens == ["Bearer made-up"]


def test_redirects_have_an_end(hub, fetch):
    hub.answers["/tree/"] = [(302, {"Location": "?again"})] * 120
    with pytest.raises(DataError, match="redirected without end"):
        fetch()


def page(*entries):
    return 200, {}, json.dumps(entries).encode()


FILE = {"type": "file", "path": "config.json", "size": 2, "oid": "0" * 40}
BAD_LISTS = {
    "object": ((200, {}, b'{"error": 1}'), "malformed"),
    "html": ((200, {}, b"<html>"), "malformed"),
    "deep": ((200, {}, b"[" * 5000), "malformed"),
    "text": (page("config.json"), "malformed"),
    "no size": (page({"type": "file", "path": "a", "oid": ""}), "malformed"),
    "size": (page(FILE | {"size": "2"}), "malformed"),
    "digest": (page(FILE | {"lfs": {"oid": 1}}), "malformed"),
    "large": ((200, {}, bytes(10**5)), "longer than"),
    "endless": ((200, {"Link": '<?cursor=0>; rel="next"'}, b"[]"), "than 3 pages"),
    "absent": ((404, {"X-Error-Code": "EntryNotFound"}), "mirror must also serve"),
}


@pytest.mark.parametrize("case", BAD_LISTS)
def test_an_unusable_list_is_named(hub, fetch, case, monkeypatch):
    monkeypatch.setattr(client, "MAX_PAGES", 3)
    monkeypatch.setattr(client, "MAX_PAGE_BYTES", 10**4)
    answer, text = BAD_LISTS[case]
    hub.answers["/tree/"] = [answer] * 9
    with pytest.raises(DataError, match=f"the list of files of .*{text}"):
        fetch()
    assert not hub.waits


@pytest.mark.parametrize(
    ("status", "code", "words", "text"),
    [
        (403, "", "No gated models for this token.", "that your token may read it"),
        (401, "", "The token is expired", "valid one into HF_TOKEN"),
        (403, "", "Access to this resource is disabled.", "choose another model"),
        (402, "EgressLimitReached", "Too much.", "allowance for downloads"),
        (403, "GatedRepo", "It is awaiting a review.", "yet to grant your request"),
        (403, "GatedRepo", "You are not in the list.", "ask for it at"),
    ],
)
def test_a_refusal_has_the_hubs_reason(hub, status, code, words, text, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "made-up")
    hub.answers["/"] = [(status, {"X-Error-Code": code, "X-Error-Message": words})]
    with pytest.raises(DataError, match=text) as caught:
        client.resolve_model("owner/model", print)
    assert words in str(caught.value) and "log in" not in str(caught.value)


def test_the_variable_that_forbids_requests_is_named(hub, monkeypatch):
    monkeypatch.delenv("HF_HUB_OFFLINE")
    monkeypatch.setenv("TRANSFORMERS_OFFLINE", "1")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(DataError, match="TRANSFORMERS_OFFLINE is set"):
        client.resolve_model("owner/model", print)


def test_a_login_that_cannot_be_read_is_named(hub, tmp_path):
    (tmp_path / "cache" / "token").mkdir(parents=True)
    with pytest.raises(DataError, match=r"login to the Hub is unusable .*cache/token"):
        client.resolve_model("owner/model", print)


@pytest.mark.parametrize(
    ("headers", "body", "text"),
    [
        ({"X-Error-Message": "a\x1b[2J" * 999}, b"", r'"a\x1b[2Ja'),
        ({}, b'{"error": "a\\nb"}', r'"a\nb"'),
        ({}, b"[1]", "(status 403)"),
        ({}, b"\xff" * 10**5, "(status 403)"),
    ],
    ids=["header", "json", "list", "binary"],
)
def test_the_hubs_words_are_short_text(hub, fetch, headers, body, text, caplog):
    # The library logs each topic, which precedes the semicolon, only once.
    warning = {"X-HF-Warning": f"{uuid.uuid4()}; \x1b[2J"}
    hub.answers["/storage/"] = [(403, headers | warning, body)]
    with pytest.raises(DataError) as caught:
        fetch()
    message = str(caught.value)
    assert text in message and message.isprintable() and len(message) < 700
    assert r"\x1b[2J" in caplog.messages


@pytest.mark.parametrize(
    ("proxy", "text"),
    [
        ("socks5://me:secret@{}", "ALL_PROXY names a SOCKS proxy.*install.* socksio"),
        ("socks://me:secret@{}", "cannot use the proxy in ALL_PROXY"),
        ("http://me:secret@{}", "check the proxy that ALL_PROXY names"),
    ],
)
def test_an_unusable_proxy_is_named(hub, proxy, text, monkeypatch, request):
    for name in ("no_proxy", "all_proxy", "http_proxy", "https_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)
    monkeypatch.setenv("ALL_PROXY", proxy.format(hub.url.removeprefix("http://")))
    monkeypatch.setitem(sys.modules, "socksio", None)
    hub.is_down = True
    # The library reads these variables when it opens its session.
    huggingface_hub.close_session()
    request.addfinalizer(huggingface_hub.close_session)
    with pytest.raises(DataError, match=text) as caught:
        client.resolve_model("owner/model", print)
    assert "secret" not in str(caught.value)
