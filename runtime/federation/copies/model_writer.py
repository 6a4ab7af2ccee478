"""Saves a served pipeline at the coordinator, which never holds a whole stage.

The sites supply what is trained. Frozen parameters cross no link. Those in the shards
of the pretrained *base* are left out of a checkpoint
(`external_models/pretrained/omitted.py`). The coordinator makes any others as the sites
did, and stores them once for all steps.
"""

import json
import math
import shutil
from collections.abc import Iterable, Iterator
from itertools import chain
from pathlib import Path
from typing import Any

import jax
import numpy as np

from diamond.dsl.vocabulary.queries.groups import find_group
from diamond.runtime.actors.messages import DTYPES
from diamond.runtime.base.storage.run_layout import PIN_FILE, RunDirectory
from diamond.runtime.core.checkpoints.frozen import to_stored_name
from diamond.runtime.core.checkpoints.parts import StreamedStore
from diamond.runtime.extensions.external_models.pretrained.omitted import (
    OMITTED,
    Omitted,
)
from diamond.runtime.extensions.external_models.pretrained.pins import read_pin
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.spec.run_spec import count_bytes
from diamond.runtime.federation.stages.spec import NamedLayouts, PipelineSpec

PART_BYTES = 64 * 2**20  # About this much of the frozen parameters is made at once.


class ModelWriter:
    """Completes streams of trained arrays to checkpoints of the whole model.

    Args:
        spec: The planned run.
        folder: Where the checkpoints are stored.
        run: Has the digests of the base. By default, it is the parent of `folder`.

    Attributes:
        store: The checkpoints.
        frozen_bytes: The size of the frozen parameters that have to be stored.
    """

    def __init__(
        self, spec: PipelineSpec, folder: Path, run: RunDirectory | None = None
    ) -> None:
        self._spec = spec
        self._run = run or RunDirectory(folder.parent)
        scheme = spec.session.scheme
        in_base = spec.shards.by_parameter
        self._base: NamedLayouts = {}
        self._made: NamedLayouts = {}
        for stage in range(spec.num_stages):
            for name, layout in spec.list_model(stage).frozen.items():
                is_new = find_group(scheme.train, to_stored_name(name)).anew
                is_base = _to_dotted(name) in in_base and not is_new
                (self._base if is_base else self._made)[name] = layout
        stored = {to_stored_name(name): x for name, x in self._made.items()}
        self.frozen_bytes = count_bytes(list(stored.values()))
        # Within a run, the settings and the shapes determine the frozen values.
        origin = json.dumps([spec.job.store.meta["fields"], stored], sort_keys=True)
        warn = spec.job.store.warn
        self.store = StreamedStore(folder, self._made, self._iter_made, origin, warn)

    def save(
        self,
        step: int,
        layouts: NamedLayouts,
        arrays: Iterable[tuple[str, Any]],
        meta: dict[str, Any],
    ) -> None:
        """Saves a checkpoint, and writes each array before it asks for the next.

        Args:
            step: The number of completed steps.
            layouts: The types and shapes of `arrays`.
            arrays: Yields all but the step and the frozen parameters, in any order.
            meta: The checkpoint's metadata.
        """
        layouts = {**layouts, **self._made, "step": ("int32", ())}
        arrays = chain(arrays, [("step", np.asarray(step, np.int32))])
        if self._base:
            meta = meta | {OMITTED: self._describe_base()._asdict()}
        # These arrays take no memory, and only tell the store the shapes.
        shapes = {
            name: np.broadcast_to(np.zeros((), DTYPES[dtype]), shape)
            for name, (dtype, shape) in layouts.items()
        }
        self.store.values = arrays
        self.store.save(step, shapes, meta)

    def count_free_bytes(self) -> float:
        """Returns the room on the disk, which is infinite if that is not tracked."""
        disk = shutil.disk_usage(self._run.path)
        return disk.free if disk.total else math.inf

    def _describe_base(self) -> Omitted:
        session = self._spec.session
        dtypes = {_to_dotted(name): dtype for name, (dtype, _) in self._base.items()}
        pin = read_pin(self._run.path)
        if dtypes.keys() - pin.keys():
            raise SetupError(
                f"{self._run.path / PIN_FILE} lacks digests of the pretrained model: "
                "restore that file, or serve again with all the model's weights"
            )
        vocabulary = sum(x.shape[0] for x in session.plan.tensors if x.path == "embed")
        digests = {name: pin[name] for name in dtypes}
        return Omitted(str(session.root.resolve()), vocabulary, digests, dtypes)

    def _iter_made(self) -> Iterator[tuple[str, Any]]:
        """Yields the frozen parameters that are not the base's, by their paths."""
        key = jax.random.key(self._spec.session.scheme.train.seed)
        left = dict(self._made)
        for stage in range(self._spec.num_stages):
            program = self._spec.get_program(stage).island.program
            # Random parameters need a compilation, so small ones are made together.
            groups: list[NamedLayouts] = []
            for path in (x.path for x in program.plan.tensors):
                if layout := left.pop(f"params/{path}", None):
                    if (
                        not groups
                        or count_bytes(list(groups[-1].values())) >= PART_BYTES
                    ):
                        groups.append({})
                    groups[-1][path] = layout
            for group in groups:
                made = program.executables.initializer.init_selected(group, key)
                made = program.executables.padding.to_true(made)
                for path, (_, shape) in group.items():
                    yield path, np.asarray(made.pop(path)).reshape(shape)


def _to_dotted(name: str) -> str:
    return to_stored_name(name).replace("/", ".")
