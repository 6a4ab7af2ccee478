"""A run's checkpoints carry its place in the data across changes of its batch."""

import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.core.checkpoints import CheckpointReader
from diamond.runtime.core.data.place import Place
from diamond.runtime.core.data.rules import CURRENT
from diamond.runtime.core.training.saving.places import measure_batch
from diamond.runtime.failures import SetupError
from diamond.runtime.inference.trained_run import read_run

NUM_TOKENS = 240


class Counter(nnx.Module):
    """Under SGD with a rate of 1, an entry counts how often its token is read."""

    def __init__(self):
        self.counts = nnx.Param(jnp.zeros(NUM_TOKENS + 1))

    def __call__(self, x):
        return self.counts[...][x]


@pytest.fixture
def train(tmp_path):
    np.save(tmp_path / "a.npy", np.arange(NUM_TOKENS + 1))

    def train(steps, batch, out="run", poison=-1, context=4, **options):
        def loss(model, rows):
            return -(
                model(rows["x"]) * jnp.where(rows["x"] == poison, jnp.nan, 1)
            ).sum()

        scheme, _ = load_text(f"""
            data text {{
              files = "a.npy"; context = {context}; batch = {batch}; held_out = 0
            }}
            train {{
              optimizer = sgd(lr = 1.0); steps = {steps}; archive = 4; checkpoint = 4
              non_finite = skip
            }}""")
        options |= {"model": Counter(), "loss": loss, "change": True, "progress": False}
        diamond.run(scheme, tmp_path / out, tmp_path, **options)
        [counts] = read_run(tmp_path / out).tensors.values()
        return np.asarray(counts)[:NUM_TOKENS]

    return train


def test_a_run_and_its_branch_read_each_token_once(train, tmp_path):
    train(4, 3)
    train(7, 7)
    assert (train(10, 9) == 1).all()
    origin = tmp_path / "run/checkpoints/step-00000004"
    train(7, 9, "branch", branch_from=origin)
    assert (train(10, 7, "branch", branch_from=origin) == 1).all()


@pytest.mark.filterwarnings("ignore:D066")
def test_skipped_batches_count_as_read(train, tmp_path):
    poison = train(1, 3, "first").argmax()
    train(4, 3, poison=poison)
    assert CheckpointReader(tmp_path / "run/checkpoints").metadata(4)["left_out"] == [0]
    assert np.bincount(train(9, 9).astype(int)).tolist() == [12, NUM_TOKENS - 12]


def test_the_place_of_a_damaged_checkpoint_is_not_used(train, tmp_path):
    train(8, 3)
    state = tmp_path / "run/checkpoints/step-00000008/state"
    max(x for x in state.rglob("*") if x.is_file()).write_bytes(b"?")
    with pytest.raises(SetupError, match=r"from step 4.* repeat the command"):
        train(10, 8)
    assert (train(10, 8) == 1).all()


def test_an_epoch_keeps_its_length_under_the_context_of_the_data(train):
    train(4, 3)
    with pytest.raises(SetupError, match=r"set train\.steps=36 "):
        train("1 epochs", 3, context=2)
    assert (train(36, 3, context=2) == 1).all()


@pytest.mark.parametrize("partition", ["", "; partition = even"])
def test_rows_go_on_where_they_were(partition, tmp_path):
    np.savez(tmp_path / "a.npz", x=np.arange(60.0)[:, None], y=np.arange(60) % 2)
    place, seen = Place(), []
    for first, stop, batch in (0, 3, 4), (3, 5, 14), (5, 15, 2):
        scheme, _ = load_text(f"""
            data arrays {{
              file = "a.npz"; held_out = 0
              batch = {batch}{partition}
            }}
            mesh {{ site = 2 }}
            replicas over site {{ }}""")
        place = place.resize(measure_batch(scheme, first))
        data = open_scheme_data(scheme, tmp_path, rules=CURRENT._replace(place=place))
        seen += [x for step in range(first, stop) for [x] in data.batch_at(step)["x"]]
    assert sorted(seen) == [*range(60)]


def test_sites_that_add_text_are_not_split_anew_unasked(tmp_path):
    def train(steps):
        scheme, _ = load_text(f"""
            data text {{
              files = "{{site}}*.txt"; context = 4; batch = 2; partition = files
            }}
            mesh {{ site = 2 }}
            replicas over site {{ }}
            train {{ optimizer = sgd(lr = {steps}.0); steps = {steps} }}""")
        parts = {"model": Counter(), "loss": lambda model, x: model(x["x"]).mean()}
        diamond.run(scheme, tmp_path / "run", tmp_path, change=True, **parts)

    for site in "01":
        (tmp_path / f"{site}.txt").write_text("some text " * 20)
    train(1)
    train(2)
    (tmp_path / "1b.txt").write_text("more text " * 20)
    with pytest.raises(diamond.Failure, match="split anew"):
        train(3)


def train_text(folder, settings, held_out=0.2):
    scheme = diamond.loads(f"""
        data text {{ files = "*.txt"; context = 4; batch = 2; held_out = {held_out} }}
        train {{ optimizer = sgd(lr = 1.0); {settings} }}""")
    parts = {"model": Counter(), "loss": lambda model, x: model(x["x"]).mean()}
    return diamond.run(scheme, folder / "run", folder, change=True, **parts).steps


def test_an_edited_text_is_not_split_anew_unasked(tmp_path):
    (tmp_path / "a.txt").write_text("some text " * 20)
    train_text(tmp_path, "steps = 1")
    (tmp_path / "b.txt").write_text("more text " * 20)
    train_text(tmp_path, "steps = 2")
    for name in "a.txt", "c.txt":
        for file in tmp_path.glob("*.txt"):
            file.unlink()
        (tmp_path / name).write_text("a preface " + "some text " * 20)
        with pytest.raises(diamond.Failure, match="split anew"):
            train_text(tmp_path, "steps = 3")
    assert train_text(tmp_path, "steps = 3; allow = [new_split]") == 3


def test_a_second_round_is_not_cut_short_by_the_epochs_of_the_first(tmp_path):
    (tmp_path / "a.txt").write_text("8 bytes " * 10 + ".")
    assert train_text(tmp_path, "steps = 1 epoch", held_out=0) == 10
    (tmp_path / "b.txt").write_text("8 bytes ")
    assert train_text(tmp_path, "steps = 1 epoch", held_out=0) == 11
    for file in tmp_path.glob("*.txt"):
        file.unlink()
    (tmp_path / "c.txt").write_text("8 others" * 12 + ".")
    with pytest.raises(diamond.Failure, match=r"only 1 step, .* train\.steps=23 "):
        train_text(tmp_path, "steps = 1 epoch", held_out=0)
    assert train_text(tmp_path, "steps = 2 epochs", held_out=0) == 24


def test_a_dataset_from_python_is_not_split_anew_unasked(tmp_path):
    def train(num_rows, settings, held_out=0.25):
        data = diamond.dataset({"x": np.arange(num_rows)}, batch=2, held_out=held_out)
        parts = {"model": Counter(), "loss": lambda model, x: model(x["x"]).mean()}
        scheme = diamond.loads(f"train {{ {settings} }}")
        return diamond.run(scheme, tmp_path, data=data, change=True, **parts)

    train(8, "steps = 1")
    for num_rows, held_out in (12, 0.25), (8, 0.5):
        with pytest.raises(diamond.Failure, match="split anew"):
            train(num_rows, "steps = 2", held_out)
    assert train(12, "steps = 2; allow = [new_split]").steps == 2
    assert train(12, "steps = 3", held_out=0.1).steps == 3
    assert train(8, "steps = 4", held_out=False).steps == 4


def test_a_table_with_a_further_file_is_not_split_anew_unasked(tmp_path):
    def train(num_rows, settings, held_out=0.1):
        rows = "".join(f"{i % 7},{i % 2}\n" for i in range(num_rows))
        (tmp_path / f"{num_rows}.csv").write_text(f"x,y\n{rows}")
        scheme = diamond.loads(f"""
            model mlp {{ width = 2; layers = 1 }}; train {{ {settings} }}
            data table {{
              files = "*.csv"; target = y; batch = 4; held_out = {held_out}
            }}
        """)
        return diamond.run(scheme, tmp_path / "run", tmp_path, change=True)

    train(20, "steps = 1")
    with pytest.raises(diamond.Failure, match="split anew"):
        train(20, "steps = 2", held_out=0.5)
    with pytest.raises(diamond.Failure, match=r"split anew.*allow = \[new_split\]"):
        train(21, "steps = 2")
    assert train(21, "steps = 2; allow = [new_split]").steps == 2
    (tmp_path / "20.csv").write_text((tmp_path / "20.csv").read_text() + "3,1\n")
    assert train(21, "steps = 3; allow = [new_split]").steps == 3


@pytest.mark.parametrize(
    ("rows", "reason"),
    [
        ("1,north,no\n3,west,yes\n", "`ward` has other categories"),
        ("1,east,yes\n3,north,zero\n", "the classes are others"),
        ("2,east,no\n4,north,yes\n", "`x` has another mean"),
    ],
)
def test_trained_weights_get_no_other_inputs_unasked(rows, reason, tmp_path):
    def train(name, rows, steps, scale="standard"):
        (tmp_path / name).write_text(f"x,ward,y\n{rows * 4}")
        scheme = diamond.loads(f"""
            model mlp {{ width = 2; layers = 1 }}; train {{ steps = {steps} }}
            data table {{
              files = "{name}"; target = y; categories = [ward]; scale = {scale}
              batch = 4; held_out = 0
            }}
        """)
        return diamond.run(scheme, tmp_path / "run", tmp_path, change=True)

    first = "1,east,no\n3,north,yes\n"
    train("a.csv", first, 1)
    with pytest.raises(diamond.Failure, match=f"{reason}.*new_inputs"):
        train("b.csv", rows, 2)
    with pytest.raises(diamond.Failure, match=r"another `scale`.*new_inputs"):
        train("a.csv", first, 2, scale="none")
    assert train("c.csv", 2 * first, 2).steps == 2
