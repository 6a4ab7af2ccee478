"""Takes the requests of `diamondc sample` at the coordinator, with a thread for each.

`inference/served.py` describes the socket and its lines.
"""

import base64
import contextlib
import json
import socket
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from diamond.runtime.base.system.background import run_in_background
from diamond.runtime.base.system.notes import NoteFn, as_warning
from diamond.runtime.extensions.external_models.file_names import ALLOWED_FILES
from diamond.runtime.failures import format_reason
from diamond.runtime.federation.generation.relay import Asker, TextRelay
from diamond.runtime.federation.spec.inputs import complete_inputs
from diamond.runtime.federation.stages.spec import PipelineSpec
from diamond.runtime.inference import served
from diamond.runtime.inference.decoders import Sampling


class Listener:
    """Connects askers to a relay. `tokenizer` is the coordinator's, if it has one."""

    def __init__(
        self, relay: TextRelay, spec: PipelineSpec, tokenizer: str | None
    ) -> None:
        self._relay = relay
        self._spec = spec
        self._tokenizer = tokenizer
        self._connections: set[socket.socket] = set()

    @contextlib.contextmanager
    def listening(self, run_dir: Path, note: NoteFn) -> Iterator[None]:
        """Accepts askers during the `with` block, and then hangs up on them."""
        with contextlib.ExitStack() as stack:
            try:
                server = stack.enter_context(socket.socket(socket.AF_UNIX))
                server.bind(served.name_socket(run_dir))
                server.listen()
            except OSError as error:  # Training does not depend on the socket.
                reason = format_reason(error)
                note(as_warning(f"`diamondc sample` cannot ask the sites: {reason}"))
            else:
                accepting = run_in_background(partial(self._accept, server))
                # The address stays taken until that thread has left `accept`.
                stack.callback(accepting.result)
                stack.callback(server.shutdown, socket.SHUT_RDWR)
            yield

    def _accept(self, server: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, _ = server.accept()
                self._connections.add(connection)
                run_in_background(partial(self._serve, connection))
        for connection in self._connections.copy():
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def _serve(self, connection: socket.socket) -> None:
        """Passes on an asker's requests, until it hangs up or is killed."""

        def tell(line: dict[str, Any]) -> None:
            with contextlib.suppress(OSError):
                connection.send(served.encode_line(line), socket.MSG_DONTWAIT)

        asker = Asker(tell)
        try:
            with connection, connection.makefile("rb") as lines:
                for line in lines if served.is_same_user(connection) else ():
                    if (fields := json.loads(line)) is None:
                        connection.sendall(served.encode_line(self._make_offer()))
                        continue
                    request = served.Request(*fields)
                    sampling = Sampling(*request.sampling)
                    self._relay.submit(asker, request._replace(sampling=sampling))
        finally:
            self._connections.discard(connection)
            self._relay.submit(asker, None)

    def _make_offer(self) -> dict[str, Any]:
        if obstacle := self._relay.find_obstacle(may_wait=False):
            return {"error": obstacle}
        spec = self._spec
        decoder = self._relay.decoder
        # This traces an imported model, which on the main thread would hold up the
        # messages of training, and would end the run if it failed.
        try:
            for part in spec.job.parts:
                decoder.list_outputs(part, 1)
        except Exception as error:
            return {"error": f"the stages cannot generate text: {format_reason(error)}"}
        offer = served.Offer(
            meta=spec.meta,
            inputs=complete_inputs(spec, {}, self._tokenizer),
            files={
                name: base64.b64encode(data).decode()
                for name, data in spec.session.model_files.items()
                if name in ALLOWED_FILES
            },
            num_positions=decoder.num_positions,
        )
        return {"result": offer}
