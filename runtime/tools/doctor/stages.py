"""Trains a pipeline of two stages on one device, with the programs that sites run."""

from functools import partial
from typing import Any

import jax
import numpy as np

from diamond.compiler.actors.collectives import loop_back
from diamond.compiler.actors.stages.cut import cut_model
from diamond.compiler.actors.stages.program import StageProgram, finish_call
from diamond.compiler.step.model_variables import join_trees
from diamond.compiler.step.state import State
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline
from diamond.runtime.core.training.session import Session


def train_stages(hosted: HostedPipeline, session: Session) -> Any:
    """Returns the trained parameters of a session from `open_joined_session`.

    The stages must share no parameter, and the scheme must not clip.
    """
    devices = jax.local_devices()[:1]
    parts = cut_model(hosted, session.task, session.step_shapes)
    first, last = stages = [
        StageProgram(
            hosted=hosted,
            task=session.task,
            batch_shapes=session.step_shapes,
            part=part,
            devices=devices,
        )
        for part in parts
    ]
    states = [stage.island.program.init(jax.random.key(0)) for stage in stages]
    alone = partial(loop_back, 1)
    for step in range(session.scheme.train.steps):
        batches = first.split_batch(session.data.batch_at(step), 0, alone)
        sums = [stage.make_sums() for stage in stages]
        for index in np.arange(hosted.pipeline.microbatches, dtype=np.int32):
            where = [((x.params, x.variables), batches, index) for x in states]
            sent, kept = first.forward(*where[0], [])
            sums[1], answer = last.backward(sums[1], *where[1], sent, [], [])
            sums[0], _ = first.backward(sums[0], *where[0], [], kept, answer)
        for i, stage in enumerate(stages):
            call = stage.start_update(*stage.reduce(states[i], sums[i], 0, alone), 0)
            states[i] = State(states[i].step + 1, *finish_call(call, alone)[0])
    return jax.device_get(join_trees(*(state.params for state in states)))
