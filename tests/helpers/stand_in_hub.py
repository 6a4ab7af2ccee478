"""A stand-in for the Hugging Face Hub on loopback, which the real client talks to.

Like the Hub, it serves small files itself, and redirects to another origin for weights.
"""

import contextlib
import hashlib
import json
import re
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import quote, unquote

from huggingface_hub import constants

from diamond.dsl.vocabulary.external_models.names import HubModel
from diamond.runtime.extensions.external_models.hub import retries


class StandInHub:
    """The repositories, what has been asked of them, and the faults that are due.

    Attributes:
        requests: The path and the headers of each request.
        downloads: The name of each file that was sent, in whole or in part.
        faults: By a file's name, what goes wrong with each of its next downloads:
            "cut" after a half, "flip" a byte, "whole" despite a range, or "busy".
        token: The login that all files need, if the models are gated.
        is_down: Whether all connections are closed without an answer.
        answers: By a part of a path, what the next requests for it get in place of the
            usual: a status, headers and perhaps a body, None for the usual, or "stall".
        page_size: The most entries on one page of a list of files.
        waits: The seconds of each pause of the client, which take no real time.
    """

    def __init__(self):
        self.commits = {}
        self.branches = {}
        self.requests = []
        self.downloads = []
        self.faults = {}
        self.token = None
        self.is_down = False
        self.answers = {}
        self.page_size = 1000
        self.waits = []
        self.url = self.storage_url = ""

    def publish(self, repo, folder):
        """Commits a folder's files to `main`, and returns the model at that commit."""
        paths = (path for path in sorted(folder.rglob("*")) if path.is_file())
        files = {str(path.relative_to(folder)): path.read_bytes() for path in paths}
        commit = hashlib.sha1(b"".join(files.values())).hexdigest()
        self.commits[commit] = files
        self.branches[repo] = commit
        return HubModel(repo, commit)

    def list_weights(self):
        return [name for name in self.downloads if name.endswith(".safetensors")]


def describe_file(name, data):
    blob = hashlib.sha1(b"blob %d\0" % len(data) + data).hexdigest()
    entry = {"type": "file", "path": name, "size": len(data), "oid": blob}
    if name.endswith((".safetensors", ".bin")):
        digest = hashlib.sha256(data).hexdigest()
        entry["lfs"] = {"oid": digest, "size": len(data), "pointerSize": 134}
    return entry


class Handler(BaseHTTPRequestHandler):
    def log_message(self, *arguments):
        pass

    def do_HEAD(self):
        self.do_GET()

    def do_GET(self):
        hub = self.server.hub
        path = unquote(self.path.partition("?")[0])
        hub.requests.append((path, self.headers))
        if hub.is_down:
            return None
        due = (queue for part, queue in hub.answers.items() if part in path and queue)
        if (answer := next(due, [None]).pop(0)) == "stall":
            return self.rfile.read(1)  # This returns once the client has given up.
        if answer:
            return self.answer(*answer)
        if stored := re.fullmatch(r"/storage/(\w+)/(.+)", path):
            return self.send_file(stored[2], hub.commits[stored[1]][stored[2]], {})
        route = r"(?:/api/models)?/([^/]+/[^/]+)/(?:tree|resolve)/([^/]+)/?(.*)"
        match = re.fullmatch(route, path)
        if not match or match[1] not in hub.branches:
            return self.answer(401, {"X-Error-Code": "RepoNotFound"})
        repo, revision, name = match.groups()
        commit = hub.branches[repo] if revision == "main" else revision
        if (files := hub.commits.get(commit)) is None:
            return self.answer(404, {"X-Error-Code": "RevisionNotFound"})
        if not name:
            return self.send_page(path, files)
        if hub.token and self.headers["Authorization"] != f"Bearer {hub.token}":
            return self.answer(401, {"X-Error-Code": "GatedRepo"})
        if name not in files:
            return self.answer(404, {"X-Error-Code": "EntryNotFound"})
        entry = describe_file(name, files[name])
        headers = {"X-Repo-Commit": commit, "ETag": entry["oid"]}
        if "lfs" not in entry:
            return self.send_file(name, files[name], headers)
        headers["X-Linked-Etag"] = entry["lfs"]["oid"]
        headers["X-Linked-Size"] = entry["size"]
        headers["Location"] = f"{hub.storage_url}/storage/{commit}/{quote(name)}"
        return self.answer(302, headers)

    def send_page(self, path, files):
        hub = self.server.hub
        start = int(self.path.partition("cursor=")[2] or 0)
        stop = start + hub.page_size
        tree = [describe_file(*item) for item in files.items()]
        link = f'<{hub.url}{path}?cursor={stop}>; rel="next"'
        headers = {"Link": link} if stop < len(tree) else {}
        return self.answer(200, headers, json.dumps(tree[start:stop]).encode())

    def send_file(self, name, data, headers):
        if self.command == "HEAD":
            return self.answer(200, headers, data)
        hub = self.server.hub
        fault = hub.faults[name].pop(0) if hub.faults.get(name) else None
        if fault == "busy":
            return self.answer(503, {})
        hub.downloads.append(name)
        if fault == "flip":
            data = data[:-1] + bytes([data[-1] ^ 1])
        wanted = re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers["Range"] or "")
        if not wanted or fault == "whole":
            return self.answer(200, headers, data)
        data = data[int(wanted[1]) : int(wanted[2]) + 1]
        sent = data[: len(data) // 2] if fault == "cut" else data
        return self.answer(206, headers | {"Content-Length": len(data)}, sent)

    def answer(self, status, headers, body=b""):
        self.send_response(status)
        for key, value in ({"Content-Length": len(body)} | headers).items():
            self.send_header(key, str(value))
        self.end_headers()
        if self.command == "GET":
            with contextlib.suppress(ConnectionError):
                self.wfile.write(body)


@contextlib.contextmanager
def listen(hub, host):
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.hub = hub
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        try:
            yield f"http://{host}:{server.server_port}"
        finally:
            server.shutdown()


@contextlib.contextmanager
def serve_hub(monkeypatch, cache):
    """Yields an empty Hub, which this process and its children use without a login."""
    hub = StandInHub()
    with (
        listen(hub, "127.0.0.1") as hub.url,
        listen(hub, "localhost") as hub.storage_url,
    ):
        monkeypatch.setattr(retries, "sleep", hub.waits.append)
        monkeypatch.setattr(retries, "monotonic", lambda: sum(hub.waits))
        for name in ("HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("no_proxy", "127.0.0.1,localhost")
        monkeypatch.setenv("HF_ENDPOINT", hub.url)
        # The library has read its variables when it was imported.
        template = hub.url + "/{repo_id}/resolve/{revision}/{filename}"
        monkeypatch.setattr(constants, "ENDPOINT", hub.url)
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        settings = {
            "HF_HUB_CACHE": str(cache),
            "HF_TOKEN_PATH": str(cache / "token"),
            "HF_HUB_OFFLINE": False,
            "HF_HUB_DISABLE_TELEMETRY": True,
        }
        for name, value in settings.items():
            monkeypatch.setenv(name, str(value))
            monkeypatch.setattr(constants, name, value)
        yield hub
