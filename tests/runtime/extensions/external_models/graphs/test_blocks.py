"""A graph's blocks are recomputed, looped over and staged, with unchanged results."""

import functools

import jax
import numpy as np
import pytest
from flax import nnx
from flax.nnx.traversals import flatten_mapping

import diamond
from diamond.compiler.backend.compat import iter_equations
from diamond.compiler.parallelism.layers import block_loop
from diamond.dsl.check.imported import check_imported_files
from diamond.dsl.load import load_text
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.weights.safetensors import read_tensors
from diamond.runtime.extensions.external_models.graphs.graph import Node, Ref
from diamond.runtime.extensions.external_models.graphs.interpreter import run_graph
from diamond.runtime.extensions.external_models.graphs.module import GraphModule
from diamond.runtime.extensions.external_models.graphs.subgraphs import cut_graph
from diamond.runtime.inference.trained_run import read_run
from tests.helpers.deep_graphs import draw_weights, make_model, write_deep_model
from tests.helpers.stages import simulate

EQUAL, ALTERNATING = ("tanh",) * 4, ("tanh", "tanh", "tanh", "sin")
THREE_KINDS = ("tanh", "sin", "cos", "tanh")
X = np.random.default_rng(1).random((8, 8, 8, 1), np.float32)
BATCH = {"x": X, "y": np.arange(8, dtype=np.int32)}
KEY = jax.random.key(0)


@pytest.fixture(autouse=True)
def loop_few_blocks(monkeypatch):
    monkeypatch.setattr(block_loop, "MIN_LOOPED_BLOCKS", 3)


def write_scheme(sharing="replicas over a {}", train="", size=2, steps=2):
    optimizer = "" if "optimizer" in train else "optimizer = sgd(lr = 0.1)"
    return (
        'model imported { folder = "base" }; data digits { batch = 8 }\n'
        f"mesh {{ a = {size} }}\n{sharing}\n"
        f"train {{ steps = {steps}\n{optimizer}\n{train} }}"
    )


def pipeline(settings=""):
    return f"parallelism {{ pipeline(microbatches = 2, {settings}) over a }}"


@pytest.mark.parametrize(
    ("activations", "num_products"), [(EQUAL, 1), (ALTERNATING, 2), (THREE_KINDS, 4)]
)
def test_blocks_are_traced_once_for_each_kind_and_draw_what_the_graph_does(
    activations, num_products
):
    model = make_model(activations)
    weights = draw_weights(model)

    def call(x):
        module = GraphModule(model, nnx.Rngs(0), weights)
        module.remat = "block"
        return module(x)

    traced = jax.jit(call).trace(X)
    names = [each.primitive.name for each in iter_equations(traced.jaxpr.jaxpr)]
    assert names.count("dot_general") == 3 + num_products
    if activations == ALTERNATING:
        key = GraphModule(model, nnx.Rngs(0)).graph_rngs()
        [expected], _ = run_graph(model.graphs["train"], [X], weights, key)
        np.testing.assert_allclose(traced.lower().compile()(X), expected, 1e-5, 1e-6)


def test_a_block_that_reads_past_the_one_before_breaks_the_chain():
    model = make_model()
    train, evaluation = model.graphs["train"], model.graphs["eval"]
    sums = [node for node in train.nodes if node.op == "add.Tensor"]
    sums[3].args["x"] = sums[1].args["x"]
    assert "`body.layers.3` does not read just" in cut_graph(model, train).obstacle
    assert not cut_graph(model, evaluation).obstacle


def test_the_code_after_the_blocks_may_read_the_output_of_an_earlier_one():
    model = make_model()
    graph, weights = model.graphs["eval"], draw_weights(model)
    sums = [node for node in graph.nodes if node.op == "add.Tensor"]
    graph.outputs.append(sums[2].args["x"])
    module = GraphModule(model, nnx.Rngs(0), weights)
    module.eval()
    run = jax.jit(lambda x: (module(x), run_graph(graph, [x], weights, KEY)[0]))
    for found, expected in zip(*run(X), strict=True):
        np.testing.assert_allclose(found, expected, 1e-5, 1e-6)
    assert "output of `body.layers.1`" in cut_graph(model, graph).obstacle


SOME_BLOCKS = 'adapt = lora(rank = 2, targets = ["body/layers/[23]/up"])'
LORA = 'adapt = lora(rank = 2, targets = ["body/layers/*/up"])'


@pytest.mark.parametrize(
    ("activations", "sharing", "train", "words"),
    [
        ((), "replicas over a {}", "remat = block", "no repeated blocks"),
        ((), pipeline(), "", "no repeated blocks"),
        (THREE_KINDS, pipeline(), "", "3 different functions"),
        (THREE_KINDS, "replicas over a {}", "offload = parameters", "3 different"),
        (EQUAL, pipeline("blocks = [1, 2]"), "", "the model has 4 blocks"),
        (EQUAL, pipeline(), SOME_BLOCKS, "between its blocks"),
        (EQUAL, "replicas over a {}", f"offload = parameters; {SOME_BLOCKS}", "`offl"),
        (EQUAL, "parallelism { rows over a }", "", "`rows` cannot split"),
    ],
)
@pytest.mark.filterwarnings("ignore:.*compiled one by one")
def test_check_refuses_what_a_run_refuses(tmp_path, activations, sharing, train, words):
    model = make_model(activations or EQUAL, has_blocks=bool(activations))
    write_deep_model(tmp_path / "base", model)
    scheme, _ = load_text(write_scheme(sharing, train))
    [finding] = check_imported_files(scheme, tmp_path)
    # Stages on hosts of their own take blocks that differ.
    has_hosts = bool(activations) and sharing == pipeline()
    assert finding.severity == ("warning" if has_hosts else "error")
    assert words in finding.message
    with pytest.raises(Exception, match=words) as refusal:
        diamond.compile(scheme, root=tmp_path).certify()
    assert ("--engine actors" in str(refusal.value)) == has_hosts


def test_numbered_layers_outside_the_blocks_are_no_obstacle(tmp_path):
    model = make_model()
    model.tensors["tower.layers.0.weight"] = model.tensors["fc.weight"]
    write_deep_model(tmp_path / "base", model)
    scheme, _ = load_text(write_scheme(train="offload = parameters"))
    assert open_session(scheme, tmp_path).task.block_use.obstacle == ""


def test_check_passes_what_the_blocks_allow(tmp_path):
    write_deep_model(tmp_path / "base", make_model())
    scheme, _ = load_text(write_scheme(pipeline(), f"remat = block; {LORA}"))
    assert not list(check_imported_files(scheme, tmp_path))


def test_check_names_groups_that_freeze_only_some_blocks(tmp_path):
    write_deep_model(tmp_path / "base", make_model())
    train = 'groups = [group(paths = ["body/layers/0/*"], frozen = true)]'
    scheme, _ = load_text(write_scheme(pipeline(), train))
    [finding] = check_imported_files(scheme, tmp_path)
    assert "`diamondc run` will refuse" in finding.message
    with pytest.raises(Exception, match="in one array"):
        diamond.compile(scheme, root=tmp_path)


def test_only_stages_on_hosts_and_offloading_pass_several_arrays_on(tmp_path):
    model = make_model()
    # In place of its mask, each block reads the activation of the block before it. The
    # first reads a second embedding, and the code after the blocks reads the last one.
    for graph in model.graphs.values():
        nodes = [*enumerate(graph.nodes)]
        masks = [node for _, node in nodes if node.op == "mul.Tensor"]
        others = [Ref("node", at) for at, node in nodes if node.op == "tanh.default"]
        embedded = next(at for at, node in nodes if node.op == "linear.default")
        graph.nodes[embedded - 1] = graph.nodes[embedded]
        for node, other in zip(
            masks, [Ref("node", embedded - 1), *others], strict=False
        ):
            node.args["other"] = other
        args = {"x": graph.nodes[-2].args["x"], "other": others[-1]}
        graph.nodes[-2] = Node("mul.Tensor", args, 0)
    write_deep_model(tmp_path / "base", model)

    def check(text):
        return [*check_imported_files(load_text(text)[0], tmp_path)]

    assert not check(write_scheme(train="offload = parameters"))
    text = write_scheme(pipeline())
    assert [x.severity for x in check(text)] == ["warning"]
    # A host holds the inner axes of a mesh, so these stages cannot be hosts.
    text = text.replace("a = 2", "b = 2; a = 2")
    text = text.replace("over a }", "over a; zero over b }")
    [finding] = check(text)
    assert finding.severity == "error"
    assert "pass 2 arrays on" in finding.message
    with pytest.raises(Exception, match="pass 2 arrays on"):
        diamond.compile(load_text(text)[0], root=tmp_path)


@pytest.fixture(scope="module")
def train_steps(tmp_path_factory):
    @functools.cache
    def train_steps(activations, has_blocks, sharing, train):
        root = tmp_path_factory.mktemp("deep")
        write_deep_model(root / "base", make_model(activations, has_blocks))
        program = diamond.compile(load_text(write_scheme(sharing, train))[0], root=root)
        program.certify()
        state = program.init(jax.random.key(0))
        for _ in range(2):
            state, _ = program.step(state, BATCH)
        values = flatten_mapping(program.params(state), sep=".")
        return program, values | {"loss": program.evaluate(state, BATCH)["loss"]}

    return train_steps


ZERO = "parallelism { zero(stage = 3) over a }"
GROUPS = (
    'groups = [group(paths = ["body/layers/1/*"], rate = 3)]; '
    'optimizer = adamw(lr = 0.1, weight_decay = 1, mask = "body/*/weight")'
)
CASES = {
    "loop": (EQUAL, "replicas over a {}", "", ""),
    "unrolled remat": (THREE_KINDS, "replicas over a {}", "remat = block", ""),
    "zero": (ALTERNATING, ZERO, "remat = block", ""),
    "offload": (ALTERNATING, ZERO, "offload = parameters", ""),
    "pipeline": (ALTERNATING, pipeline(), "remat = block", ""),
    "interleaved": (EQUAL, pipeline("schedule = interleaved, chunks = 2"), "", LORA),
    "unequal chunks": (
        EQUAL,
        pipeline("blocks = [3, 1], schedule = interleaved, chunks = 2"),
        "",
        GROUPS,
    ),
    "unequal": (EQUAL, pipeline("blocks = [1, 3], schedule = zero_bubble"), "", GROUPS),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
@pytest.mark.filterwarnings("ignore:.*compiled one by one")
def test_training_equals_that_of_the_graph_without_blocks(train_steps, name):
    activations, sharing, saving, train = CASES[name]
    program, found = train_steps(activations, True, sharing, f"{saving}\n{train}")
    _, expected = train_steps(activations, False, "replicas over a {}", train)
    assert found.keys() == expected.keys()
    for key, value in expected.items():
        np.testing.assert_allclose(found[key], value, 1e-4, 1e-5, err_msg=key)
    if name == "zero":
        assert program.executables._context.model.gathers_blocks


@pytest.mark.slow
def test_stages_are_sharded_by_the_plan_of_a_graph(tmp_path, train_steps):
    model = make_model(ALTERNATING)
    for name in (f"{block}.up.weight" for block in model.blocks):
        model.tensors[name] = model.tensors[name]._replace(sharded_dim=0)
    write_deep_model(tmp_path / "base", model)
    sharing = pipeline("blocks = [3, 1]").replace("over a", "over a; tensor over b")
    scheme, _ = load_text(write_scheme(sharing, size="2; b = 2"))
    assert not list(check_imported_files(scheme, tmp_path))
    program = diamond.compile(scheme, root=tmp_path)
    program.certify()
    assert [t.cuts for t in program.plan.tensors if t.cuts] == [(("a",), ("b",), ())]
    state = program.init(KEY)
    for _ in range(2):
        state, _ = program.step(state, BATCH)
    _, expected = train_steps(ALTERNATING, False, "replicas over a {}", "")
    for key, value in flatten_mapping(program.params(state), sep=".").items():
        np.testing.assert_allclose(value, expected[key], 1e-4, 1e-5, err_msg=key)


@pytest.mark.slow
def test_a_checkpoint_moves_between_replicas_stages_and_hosts_under_pytorchs_names(
    tmp_path,
):
    model, adam = make_model(ALTERNATING), "optimizer = adam(lr = 0.01)"
    write_deep_model(tmp_path / "base", model)

    def run(out, sharing, steps):
        scheme, _ = load_text(write_scheme(sharing, adam, steps=steps))
        diamond.run(scheme, tmp_path / out, root=tmp_path, progress=False)

    run("moved", "replicas over a {}", 1)
    run("moved", pipeline(), 2)
    hosted = simulate(
        write_scheme(pipeline(), adam, steps=3), tmp_path, tmp_path / "moved"
    )
    assert hosted.select("begun")[0]["step"] == 2
    run("moved", pipeline(), 4)
    run("unbroken", "replicas over a {}", 4)
    diamond.export(tmp_path / "moved", tmp_path / "moved.safetensors")
    found = read_tensors(tmp_path / "moved.safetensors")
    assert found.keys() == model.tensors.keys()
    for name, value in read_run(tmp_path / "unbroken").tensors.items():
        np.testing.assert_allclose(found[name], value, 1e-4, 1e-5, err_msg=name)


@pytest.mark.slow
def test_a_codec_between_stages_is_that_of_the_reference_engine(tmp_path):
    write_deep_model(tmp_path / "base", make_model(ALTERNATING))
    text = write_scheme(pipeline("compression = int8"), "precision = fp64")
    mesh, reference = (
        diamond.run(load_text(text)[0], tmp_path / engine, tmp_path, engine)
        for engine in ("mesh", "reference")
    )
    assert reference.loss == pytest.approx(mesh.loss, abs=1e-10)
    assert reference.metrics == pytest.approx(mesh.metrics, abs=1e-10)
