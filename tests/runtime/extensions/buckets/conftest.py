"""A bucket in memory and a mock service. `tests/test_buckets.py` has a real server."""

import email.utils
import os
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from obstore.store import MemoryStore

from diamond.runtime.extensions.buckets import clients, lease, publisher, silence


class Memory:
    """Calls `before` ahead of each write and deletion, which may raise or interfere."""

    def __init__(self):
        self.store, self.before = MemoryStore(), lambda name: None
        self._lock = threading.RLock()
        self.config = {"endpoint": "memory"}
        self.writes, self.listings, self.deletions = [], [], []

    def __getattr__(self, name):
        return getattr(self.store, name)

    def put(self, name, data, mode):
        with self._lock:
            self.before(name)
            self.writes.append((name, len(data)))
            return self.store.put(name, data, mode=mode)

    def delete(self, names):
        with self._lock:
            self.deletions.append(names)
            for name in [names] if isinstance(names, str) else names:
                self.before(name)
                self.store.delete(name)

    def list(self, prefix):
        self.listings.append(prefix)
        return self.store.list(prefix)

    def read_all(self):
        names = (meta["path"] for meta in self.store.list().collect())
        return {name: bytes(self.store.get(name).bytes()) for name in names}


@pytest.fixture
def memory(tmp_path, monkeypatch):
    client = Memory()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(clients, "connect", lambda *arguments: client)
    monkeypatch.setattr(clients, "read_clock", lambda *_: time.time(), raising=False)
    monkeypatch.setattr(publisher, "ROUND_SECONDS", 0.01)
    monkeypatch.setattr(publisher, "SILENT_SECONDS", float("inf"))
    monkeypatch.setattr(silence, "SILENT_SECONDS", float("inf"))
    monkeypatch.setattr(lease, "LEASE_SECONDS", 0)
    return client


class Handler(BaseHTTPRequestHandler):
    """Answers with what the server's `reply` returns: a status, a body and headers."""

    def answer(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status, body, headers = (*self.server.reply(self), {})[:3]
        date = email.utils.formatdate(usegmt=True)
        usual = {"Content-Length": len(body), "ETag": '"1"', "Last-Modified": date}
        self.send_response_only(status)
        for name, value in (usual | headers).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body.encode())

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = answer


@pytest.fixture
def service(tmp_path, monkeypatch):
    """A server on loopback, which is the only place that the real clients know of."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.handle_error = lambda *arguments: None
    server.address = f"127.0.0.1:{server.server_port}"
    for name in list(os.environ):
        if name.startswith(("AWS_", "GOOGLE_")) or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    variables = {
        "HOME": str(tmp_path),
        "XDG_CACHE_HOME": str(tmp_path / "cache"),
        "BOTO_CONFIG": os.devnull,
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_ACCESS_KEY_ID": "madeup",
        "AWS_SECRET_ACCESS_KEY": "madeup",
        "AWS_MAX_ATTEMPTS": "1",
        "AWS_ENDPOINT_URL": f"http://{server.address}",
        "GOOGLE_BASE_URL": f"http://{server.address}",
        "GCE_METADATA_HOST": server.address,
        "GCE_METADATA_IP": server.address,
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setitem(clients.RETRIES, "max_retries", 0)
    threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
    with server:
        yield server
        server.shutdown()
