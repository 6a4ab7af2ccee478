"""`check` foresees which groups of parameters a pipeline cannot stack."""

import pytest
from flax import nnx

from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.queries.experts import find_experts
from diamond.runtime.core.models import make_module_factory
from diamond.runtime.core.models.adapters import add_adapters

MODEL = "model transformer {{ layers = 2; width = 8; heads = 2; context = 4; {} }}\n"
DATA = "data text { batch = 8 }\n"
STAGES = "mesh { a = 2 }\nparallelism { pipeline(microbatches = 2) over a }\n"
# A host holds the inner axes of a mesh, so these stages cannot be hosts.
INNER = STAGES.replace("{ a", "{ b = 2; a").replace("a }", "a; zero over b }")
FROZEN = 'groups = [group(paths = ["blocks/0/*"], frozen = true)]'


@pytest.mark.parametrize(
    ("layout", "train", "code", "words"),
    [
        (INNER, FROZEN, 1, "error[D156]"),
        (INNER, FROZEN.replace("0/*", "1/mlp_norm/*"), 1, "`blocks/*/mlp_norm/scale`"),
        (INNER, 'adapt = lora(targets = ["blocks/1/*"])', 1, "adapter/a`"),
        (STAGES, FROZEN, 0, "`diamondc run` will refuse"),
        (STAGES, FROZEN.replace("0/*", "*/mlp/*"), 0, ""),
        (STAGES, FROZEN.replace("frozen = true", "rate = 0.5"), 0, ""),
        ("", FROZEN, 0, ""),
    ],
    ids=range(7),
)
def test_blocks_that_differ_are_named(call, tmp_path, layout, train, code, words):
    file = tmp_path / "a.diamond"
    file.write_text(f"{MODEL.format('')}{DATA}{layout}train {{ {train} }}")
    found, _, errors = call("check", file)
    assert found == code and words in errors
    assert ("D156" in errors) == bool(words)


CORRECTED = "consistency = local(every = 2, correction = proximal)"


@pytest.mark.parametrize(
    ("replicas", "train", "code", "can_launch"),
    [
        (CORRECTED, "", 0, True),
        ("centralization = allreduce(masked = true)", "", 0, False),
        (
            "consistency = local(every = 1, adaptive = by_loss(longer = [2]))",
            "",
            0,
            False,
        ),
        (CORRECTED, "skip_spikes = 6", 0, False),
        (CORRECTED, "clip = 1", 1, False),
        ("", "offload = optimizer", 0, True),
        ("centralization = parameter_server", "", 1, False),
    ],
    ids=range(7),
)
def test_hosts_are_advised_only_if_they_would_train(
    call, tmp_path, replicas, train, code, can_launch
):
    layout = STAGES.replace("{ a", "{ b = 2; a") + f"replicas over b {{ {replicas} }}\n"
    file = tmp_path / "a.diamond"
    file.write_text(f"{MODEL.format('')}{DATA}{layout}train {{ {FROZEN}; {train} }}")
    found, _, errors = call("check", file)
    assert found == code and f"{'error' if code else 'warning'}[D156]" in errors
    assert ("diamondc launch" in errors) == can_launch


@pytest.mark.parametrize(
    ("settings", "rest"),
    [
        ("bias = all; norm = layernorm", "train { adapt = lora }"),
        ("bias = qkv; kv_heads = 1; qk_norm = true; experts = 2", ""),
        ("", "mesh { a = 2 }\nparallelism { expert(experts = 2) over a }"),
    ],
)
def test_the_listed_parameters_are_those_of_a_built_block(settings, rest):
    from diamond.dsl.check.stacked_groups import list_block_parameters

    scheme, _ = load_text(MODEL.format(settings) + DATA + rest)
    make = make_module_factory(
        scheme.model, (4,), 8, has_tokens=True, experts=find_experts(scheme)
    )
    module = nnx.eval_shape(
        lambda: add_adapters(make(nnx.Rngs(0)), scheme.train.adapt, nnx.Rngs(0))
    )
    state = nnx.to_flat_state(nnx.state(module.blocks[0], nnx.Param))
    built = sorted("/".join(path) for path, _ in state)
    assert list_block_parameters(scheme, scheme.model) == built
