"""Takes the adapters of a finished pipeline from the coordinator to every site.

A site asks with SendModel, and gets one Model. That is a transfer in the sense of
`network/transfers.py`, so it lies on the disk at both ends, and goes on after a restart
of either. Its last array is JSON, with the inputs and the digests of the base.

The site stores all this as a run directory inside its own, which has what the
coordinator's has for `export` and `sample`. Its checkpoints of the stage stay as they
are, so the run can still go on.
"""

import contextlib
import json
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np

from diamond.runtime.actors.messages import DTYPES, Array, Message
from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.run_layout import (
    INPUTS_FILE,
    INPUTS_ID,
    MAX_INPUTS_BYTES,
)
from diamond.runtime.base.storage.untrusted_json import check_type, parse_json
from diamond.runtime.base.weights.lazy import Deferred
from diamond.runtime.base.weights.safetensors import read_tensors, write_tensors
from diamond.runtime.core.checkpoints import CheckpointReader
from diamond.runtime.extensions.external_models.pretrained.pins import (
    read_pin,
    write_pin,
)
from diamond.runtime.extensions.external_models.pretrained.pretrained_files import (
    IMPORTED_KEY,
    ORIGIN_KEY,
)
from diamond.runtime.failures import Failure, RunError, wrap_os_errors
from diamond.runtime.federation.copies.model_writer import ModelWriter
from diamond.runtime.federation.copies.store import MODEL_HISTORY
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.protocol import refuse, require
from diamond.runtime.federation.network.spool import Spool
from diamond.runtime.federation.spec.run_spec import count_bytes
from diamond.runtime.federation.stages.adapters import list_adapters
from diamond.runtime.federation.stages.spec import PipelineSpec
from diamond.runtime.federation.state.results import get_model_step

# These inputs are paths on one machine, which no other one should learn or follow.
_LOCAL_KEYS = ORIGIN_KEY, IMPORTED_KEY, INPUTS_ID


def pack_adapters(spec: PipelineSpec, step: int, spool: Spool) -> Sequence[Array]:
    """Returns the arrays of the coordinator's message, as views of a spooled file."""
    run = spec.job.store.run
    reader = CheckpointReader(run.checkpoints)
    reader.verify(step)
    regions = reader.open_separate(step)
    tensors = {
        name: Deferred(shape, np.dtype(DTYPES[dtype]), partial(regions.read, name))
        for name, (dtype, shape) in list_adapters(spec).items()
    }
    path = spool.folder / "adapters"
    inputs = {}
    with wrap_os_errors("the adapters cannot be prepared for the sites", RunError):
        files.make_directory(spool.folder)
        write_tensors(path, tensors)
        if (run.path / INPUTS_FILE).exists():
            text = files.read_regular(run.path, INPUTS_FILE, MAX_INPUTS_BYTES)
            inputs = _omit_paths(parse_json(text))
    mapped = read_tensors(path)
    about = json.dumps({"inputs": inputs, "base": read_pin(run.path)}).encode()
    return [*(mapped[name] for name in tensors), np.frombuffer(about, np.uint8)]


def _omit_paths(inputs: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in inputs.items() if key not in _LOCAL_KEYS}


class AdapterStore:
    """A site's copy of the adapters of the run that has ended with `finish`.

    Attributes:
        num_bytes: Their size, without the JSON.
    """

    def __init__(self, spec: PipelineSpec, finish: protocol.Finish) -> None:
        self._spec = spec
        self._run = spec.job.store.run.final_model
        self._final = CheckpointId(get_model_step(finish.result), finish.history)
        self._layouts = list_adapters(spec)
        self.num_bytes = count_bytes(list(self._layouts.values()))

    def is_complete(self) -> bool:
        """Returns whether the site has these adapters already, and they are intact."""
        step, history = self._final
        if self._run.list_saved_steps() == (step,):
            with contextlib.suppress(Failure):
                reader = CheckpointReader(self._run.checkpoints)
                reader.verify(step)
                return bool(reader.metadata(step).get(MODEL_HISTORY) == history)
        return False

    def save(self, message: Message) -> None:
        """Stores the coordinator's answer, in place of any earlier adapters.

        Raises:
            PolicyError: If it is not what the scheme has trained.
            RunError: If it cannot be written.
        """
        inputs, digests = self._check(message)
        session = self._spec.session
        inputs |= {k: x for k, x in session.inputs.items() if k in _LOCAL_KEYS}
        step, history = self._final
        run = self._run
        with wrap_os_errors(f"the adapters cannot be stored in {run.path}", RunError):
            files.make_directory(run.path)
            run.write_inputs(inputs, session.model_files)
            write_pin(run.path, digests)
            writer = ModelWriter(self._spec, run.checkpoints)
            writer.save(
                step,
                self._layouts,
                zip(self._layouts, message.arrays[:-1], strict=True),
                self._spec.job.store.meta | {MODEL_HISTORY: history},
            )
            for other_step in set(run.list_saved_steps()) - {step}:
                writer.store.discard(other_step)

    def _check(self, message: Message) -> tuple[dict[str, Any], dict[str, str]]:
        """Returns the inputs and the base's digests, or refuses the message."""
        has_shapes = message.layouts[:-1] == list(self._layouts.values())
        is_model = isinstance(message, protocol.Model) and has_shapes
        require(is_model, "the use of a foreign model")
        try:
            about = parse_json(message.arrays[-1].tobytes())
            inputs = check_type(dict, about["inputs"])
            digests = check_type(dict, about["base"])
        except ValueError, TypeError, KeyError:
            refuse("the use of malformed preprocessing")
        is_whole = self._spec.shards.by_parameter.keys() <= digests.keys()
        are_texts = all(isinstance(digest, str) for digest in digests.values())
        require(is_whole and are_texts, "the use of malformed digests")
        return _omit_paths(inputs), digests
