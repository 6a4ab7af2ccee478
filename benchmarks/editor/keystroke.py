"""How long `diamondc lsp` takes to answer a keystroke, as an editor sees it.

Run `python -m benchmarks.editor.keystroke`. Each statement of an example is typed anew,
character by character, so most texts do not parse. A keystroke is the changed text and
a request for completions, and ends when diagnostics and completions have both arrived.
"""

import argparse
import json
import os
import platform
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from importlib import metadata
from pathlib import Path
from typing import Any

import psutil

SERVER = (sys.executable, "-m", "diamond.runtime.cli", "lsp")


class Client:
    """An editor's side of the protocol, for one document."""

    def __init__(self, command: Sequence[str], path: Path, **options: Any) -> None:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.process = subprocess.Popen(command, **pipes, **options)
        self.document = {"uri": path.resolve().as_uri()}
        self.version = self.last_id = 0

    def start(self, **capabilities: Any) -> dict[str, Any]:
        """Returns the server's capabilities."""
        answer = self.request("initialize", capabilities=capabilities)
        self.send(method="initialized", params={})
        return answer["result"]["capabilities"]

    def open(self, text: str) -> list[dict[str, Any]]:
        """Returns the diagnostics of a new document."""
        item = {**self.document, "languageId": "diamond", "version": 0, "text": text}
        self.send(method="textDocument/didOpen", params={"textDocument": item})
        return self.read_diagnostics()

    def change(self, text: str) -> list[dict[str, Any]]:
        """Returns the diagnostics of the document's next text."""
        self.version += 1
        item = {**self.document, "version": self.version}
        params = {"textDocument": item, "contentChanges": [{"text": text}]}
        self.send(method="textDocument/didChange", params=params)
        return self.read_diagnostics()

    def ask(self, feature: str, **params: Any) -> dict[str, Any]:
        """Returns the response to a request about the document."""
        method = f"textDocument/{feature}"
        return self.request(method, textDocument=self.document, **params)

    def stop(self) -> int:
        """Returns the server's exit code."""
        self.request("shutdown")
        self.send(method="exit")
        self.process.communicate()
        return self.process.returncode

    def request(self, method: str, **params: Any) -> dict[str, Any]:
        self.last_id += 1
        self.send(id=self.last_id, method=method, params=params or None)
        return next(x for x in self.read() if x.get("id") == self.last_id)

    def read_diagnostics(self) -> list[dict[str, Any]]:
        method = "textDocument/publishDiagnostics"
        message = next(x for x in self.read() if x.get("method") == method)
        return message["params"]["diagnostics"]

    def send(self, **message: Any) -> None:
        body = json.dumps({"jsonrpc": "2.0", **message}).encode()
        self.process.stdin.write(b"Content-Length: %d\r\n\r\n%b" % (len(body), body))
        self.process.stdin.flush()

    def read(self) -> Iterator[dict[str, Any]]:
        """Yields the server's messages, and raises if it writes anything else."""
        stream = self.process.stdout
        while first := stream.readline():
            length = int(first.removeprefix(b"Content-Length:"))
            while stream.readline().strip():
                pass
            yield json.loads(stream.read(length))


def measure(path: Path) -> tuple[list[float], float]:
    """Returns the seconds of each keystroke, and the server's processor seconds."""
    text = path.read_text(encoding="utf-8")
    client = Client(SERVER, path)
    client.start()
    client.open(text)
    server = psutil.Process(client.process.pid)
    before = sum(server.cpu_times()[:2])
    lines, seconds = text.split("\n"), []
    for number, line in enumerate(lines):
        for column in range(1, 0 if line.startswith("#") else len(line) + 1):
            typed = "\n".join([*lines[:number], line[:column], *lines[number + 1 :]])
            position = {"line": number, "character": column}
            start = time.perf_counter()
            client.change(typed)
            answer = client.ask("completion", position=position)
            seconds.append(time.perf_counter() - start)
            assert "result" in answer, answer
    busy = sum(server.cpu_times()[:2]) - before
    client.stop()
    return seconds, busy


def main() -> None:
    """Prints a line for the largest example, and for one whose `vary` is checked."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    print(
        f"{platform.machine()}, {os.cpu_count()} cores, "
        f"Python {platform.python_version()}, pygls {metadata.version('pygls')}"
    )
    examples = Path("examples")
    largest = max(examples.rglob("*.diamond"), key=lambda path: path.stat().st_size)
    for path in (largest, examples / "sweep.diamond"):
        seconds, busy = measure(path)
        times = [1e3 * each for each in seconds]
        cuts = statistics.quantiles(times, n=100, method="inclusive")
        print(
            f"{path}: {len(times)} keystrokes, median {cuts[49]:.1f} ms, "
            f"99th percentile {cuts[98]:.1f} ms, slowest {max(times):.1f} ms, "
            f"mean processor time {1e3 * busy / len(times):.1f} ms",
            flush=True,
        )


if __name__ == "__main__":
    main()
