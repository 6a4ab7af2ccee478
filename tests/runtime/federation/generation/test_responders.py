"""Stages compute the logits of the whole model, and refuse what is out of turn."""

import dataclasses
import functools
from types import SimpleNamespace

import jax
import numpy as np
import pytest

from diamond.compiler.parallelism.padding import NO_PADDING
from diamond.compiler.step.model_variables import join_trees
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.runtime.actors.stages.job import StageJob
from diamond.runtime.assembly.session import open_joined_session
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.models.mixture import lift_capacity
from diamond.runtime.federation.generation import relay
from diamond.runtime.federation.generation.protocol import (
    Decode,
    Decoded,
    Pause,
    Resume,
    Stay,
)
from diamond.runtime.federation.generation.responder import Responder
from diamond.runtime.federation.generation.stages import (
    CachedStageDecoder,
    open_stage_decoder,
)
from diamond.runtime.federation.messages.protocol import PolicyError
from diamond.runtime.inference import decoders
from tests.helpers.causal_graphs import write_causal_project
from tests.helpers.stages import write_scheme

REQUEST = Decode(
    start=0,
    tokens=[1, 2],
    length=2,
    sampling=[0.0, 0, 1.0, 0],
    vocab_size=256,
    uses_adapters=True,
    arrays=[np.ones((1, 2, 8), np.float32)],
)
_three_stages = functools.partial(write_scheme, layers=3, mesh="stage = 3")
MODELS = {
    "gated": functools.partial(
        _three_stages,
        layers=5,
        model="tied = true; boundary = bottleneck(width = 3, every = 2, gated = true)",
    ),
    "positions": functools.partial(
        _three_stages,
        model="positions = learned; dropout = 0.1",
        pipeline="blocks = [0, 3, 0]",
    ),
    "mixture": functools.partial(_three_stages, model="experts = 3; kv_heads = 1"),
    "zero": functools.partial(
        write_scheme,
        mesh="stage = 2; chip = 2",
        inner="zero(stage = 3) over chip",
        model="boundary = bottleneck(width = 3)",
    ),
    "tensor": functools.partial(
        write_scheme,
        mesh="site = 2; stage = 2; chip = 2",
        inner="tensor over chip",
        more="replicas over site { consistency = local(every = 2) }",
        train="adapt = lora(rank = 2, base = nf4); average = ema(decay = 0.9)",
    ),
    "imported": write_causal_project,
    "unlike": functools.partial(write_causal_project, inner_widths=(5, 3, 9), width=7),
}


def open_job(text, root):
    hosted = find_hosted_pipeline(load_text(text.replace("fp64", "fp32"))[0])
    return StageJob(hosted, open_joined_session(hosted, root), RunDirectory(root))


@pytest.mark.fast_cases("unlike")
@pytest.mark.parametrize("name", MODELS)
def test_the_logits_are_those_of_the_whole_model(name, tmp_path, monkeypatch):
    monkeypatch.setattr(decoders, "CHUNK_TOKENS", 3)
    monkeypatch.setattr(decoders, "FIRST_CACHE_TOKENS", 3)
    job = open_job(MODELS[name](tmp_path), tmp_path)
    stages = []
    whole = {}
    for index, part in enumerate(job.parts):
        program = job.make_program(jax.devices(), index).island.program
        state = program.init(jax.random.key(0))._replace(variables=None)
        layers = program.executables.consolidate(state, keeps_dims=True)
        stages.append((open_stage_decoder(job), part, layers))
        own = program.executables.consolidate(state)
        whole = join_trees(whole, jax.device_get(own))
    apply = jax.jit(lambda params, x: lift_capacity(job.session.task.module(params))(x))
    former = []
    # The text grows, and its past is then rewritten.
    for ids in ([1, 7, 3], [1, 7, 3, 4], [1, 5, 2, 2, 6, 3], [2]):
        for chunk in decoders.list_chunks(decoders.count_cached(former, ids), len(ids)):
            request = dataclasses.replace(
                REQUEST,
                start=chunk.start,
                tokens=ids[chunk],
                length=len(ids),
                arrays=[],
            )
            for decoder, part, layers in stages:
                assert request.layouts == decoder.list_inputs(part, len(ids[chunk]))
                assert all(x.shape[1] == len(ids[chunk]) for x in request.arrays)
                arrays = decoder.compute(part, layers, request)
                request = dataclasses.replace(request, arrays=arrays)
        row = np.pad(ids, (0, 6 - len(ids)))[None]
        expected = apply(whole, row)[0, len(ids) - 1]
        np.testing.assert_allclose(arrays[0], expected, rtol=0, atol=1e-5)
        former = ids


@pytest.fixture(scope="module")
def play(tmp_path_factory):
    """Returns a function from the coordinator's messages to a last stage's replies."""
    root = tmp_path_factory.mktemp("stage")
    executables = SimpleNamespace(
        consolidate=lambda state, keeps_dims: {}, padding=NO_PADDING
    )
    island = SimpleNamespace(program=SimpleNamespace(executables=executables))
    job = open_job(write_scheme(root), root)
    spec = SimpleNamespace(
        job=job,
        session=job.session,
        get_program=lambda stage: SimpleNamespace(island=island),
    )

    def play(*messages):
        replies = []
        link = SimpleNamespace(send=replies.append, receive=iter(messages).__next__)
        state = SimpleNamespace(_replace=dict)
        with pytest.raises(StopIteration):
            Responder(spec, 1, print).answer_until_bye(link, 2, state)
        return replies

    return play


@pytest.mark.parametrize(
    "messages",
    [[REQUEST], [Resume()], [Stay()], [Pause(2), Pause(2)], [Pause(3), REQUEST]],
)
def test_a_site_refuses_a_message_out_of_turn(messages, play):
    with pytest.raises(PolicyError):
        play(*messages)


@pytest.mark.parametrize(
    "fields",
    [
        {"tokens": [1, 256]},
        {"tokens": [1]},
        {"start": 1, "length": 3},
        {"length": 1},
        {"length": 4097},
        {"vocab_size": 0},
        {"sampling": [1.0, 2**63, 1.0, 0]},
        {"sampling": ["1", 0, 1.0, 0]},
        {"sampling": [1.0, 0, 1.0, -1]},
        {"arrays": []},
    ],
)
def test_a_site_refuses_malformed_text(fields, play):
    with pytest.raises(PolicyError, match="malformed text"):
        play(Pause(2), dataclasses.replace(REQUEST, **fields))


def test_a_full_device_ends_the_answer_and_not_the_site(play, monkeypatch):
    sizes = iter([2**59, 5])
    monkeypatch.setattr(
        CachedStageDecoder, "compute", lambda *_: [np.arange(float(next(sizes)))]
    )
    failed = Decoded(failure="memory")
    replies = play(Pause(2), REQUEST, REQUEST, Resume(), Pause(2), REQUEST)
    assert replies == [Decoded(), failed, failed, Decoded(), Decoded(token=4)]
    assert play(Pause(3), Resume()) == [Decoded()]


@pytest.mark.parametrize(
    ("vocab_size", "reply"),
    [
        (5, Decoded()),
        (5, Decoded(token=5)),
        (0, Decoded(token=0)),
        (0, Decoded(failure="\x1b[2J")),
        (0, Decoded(arrays=REQUEST.arrays)),
    ],
)
def test_the_coordinator_takes_only_the_reply_that_is_due(vocab_size, reply):
    site = relay._Site(connection=None)
    site.expected.append(relay._ExpectedReply([], vocab_size))
    for problem in ("another `decoded`", "out of turn"):
        with pytest.raises(ValueError, match=problem):
            site.check(reply.header, reply.layouts)
