"""Stands in for the Hugging Face Hub, below the real client of `huggingface_hub`.

Each host has a cache of its own. Any request may stall or be refused for the moment,
and a download may break off or arrive damaged. A request without a timeout fails the
story, since it could wait for ever.
"""

import json
import re

from huggingface_hub import constants
from huggingface_hub.utils import _http, httpx

# A story would otherwise import this with its own clock, which later stories lack.
import diamond.runtime.extensions.external_models.hub.folder  # noqa: F401
from tests.helpers.stand_in_hub import describe_file
from tests.simulation.scheduler import get_process

ENDPOINT = "http://hub.invalid"
COMMIT = "5" * 40
BASE_NAME = f"owner/tiny@{COMMIT}"
MAX_TIMEOUT_SECONDS = 600.0
MISHAPS = "stalls", "is busy", "stalls midway", "is damaged"
_ROUTE = re.compile(
    rf"(?:/api/models)?/owner/tiny/(?:tree|resolve)/(?:{COMMIT}|main)/?"
)


class _OwnCache:
    """Is the path of the Hub's cache on whichever host asks."""

    def __init__(self, world):
        self._world = world

    def __fspath__(self):
        return str(self._world.locate_disk(get_process().host) / "cache")


class SimulatedHub:
    """Has one model, whose files are those of `training.base_files`."""

    def __init__(self, world):
        self._world = world
        self._files = world.training.base_files
        self._has_damaged = False

    def install(self, patches):
        template = ENDPOINT + "/{repo_id}/resolve/{revision}/{filename}"
        patches.setattr(constants, "ENDPOINT", ENDPOINT)
        patches.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        patches.setattr(constants, "HF_HUB_CACHE", _OwnCache(self._world))
        patches.setattr(constants, "HF_HUB_OFFLINE", False)
        # These are the library's defaults, which a machine's variables may have raised.
        patches.setattr(constants, "HF_HUB_DOWNLOAD_TIMEOUT", 10)
        patches.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 10)
        patches.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", True)
        client = httpx.Client(
            transport=httpx.MockTransport(self._answer), timeout=None, trust_env=False
        )
        patches.setattr(_http, "_GLOBAL_CLIENT", client)
        patches.setattr(_http, "_GLOBAL_CLIENT_FACTORY", lambda: client)

    def _answer(self, request):
        world = self._world
        name = _ROUTE.sub("", request.url.path)
        timeout = request.extensions["timeout"]["read"]
        world.require(
            timeout is not None and timeout <= MAX_TIMEOUT_SECONDS,
            f"the request for {request.url.path} may wait for ever",
        )
        world.counts["hub: a request"] += 1
        world.scheduler.sleep(2 * world.story.latency)
        is_download = request.method == "GET" and name in self._files
        mishap = self._draw_mishap(MISHAPS if is_download else MISHAPS[:2])
        if mishap == "stalls":
            self._stall(timeout)
        if mishap == "is busy":
            return httpx.Response(503)
        if not name:
            tree = [describe_file(*item) for item in self._files.items()]
            return httpx.Response(200, content=json.dumps(tree))
        content = self._files[name]
        if is_download:
            start = int(re.match(r"bytes=(\d+)", request.headers["Range"])[1])
            if start:
                world.note_recovery("a download from the Hub goes on")
            pieces = self._send(content[start:], mishap, timeout)
            return httpx.Response(206, content=pieces)
        headers = {
            "X-Repo-Commit": COMMIT,
            "ETag": describe_file(name, content)["oid"],
            "Content-Length": str(len(content)),
        }
        return httpx.Response(200, headers=headers)

    def _draw_mishap(self, mishaps):
        world = self._world
        draw = world.scheduler.random
        if draw.random() >= world.story.hub_failure_rate:
            return None
        mishap = draw.choice(mishaps)
        if mishap == "is damaged":
            if self._has_damaged:  # A file that arrives damaged twice is given up.
                return None
            self._has_damaged = True
        world.counts[f"hub: a request {mishap}"] += 1
        world.note_disturbance(seconds=0)
        world.log(f"{get_process().host}'s request to the Hub {mishap}")
        return mishap

    def _send(self, content, mishap, timeout):
        middle = len(content) // 2
        yield content[:middle]
        self._world.scheduler.sleep(self._world.story.latency)
        if mishap == "stalls midway":
            self._stall(timeout)
        rest = content[middle:]
        yield bytes([rest[0] ^ 1]) + rest[1:] if mishap == "is damaged" else rest

    def _stall(self, timeout):
        self._world.scheduler.sleep(timeout)
        raise httpx.ReadTimeout("timed out")
