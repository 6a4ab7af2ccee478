"""A loader with state gives a resumed run the batches of an undisturbed one."""

import importlib.util
import itertools
import json
import logging
import multiprocessing
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import diamond
from diamond.runtime.actors import launch
from diamond.runtime.assembly.loading import load_data
from diamond.runtime.base.console.progress import NoProgress
from diamond.runtime.base.processes import ALONE
from diamond.runtime.core.data.dataset import gather_locally
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.python.loaders import batches, items
from diamond.runtime.core.data.python.loaders.states import decode_state, encode_state
from diamond.runtime.core.training.saving.places import describe_loaders
from diamond.runtime.failures import DataError, RunError, SetupError
from diamond.runtime.federation.site.replicas.setup import SiteSetup
from tests.helpers import real_loaders
from tests.helpers.launching import environment

pytestmark = pytest.mark.filterwarnings(
    "error::diamond.dsl.diagnostics.diagnostic.DiamondWarning"
)


def shuffle(epoch, first=0, count=22):
    return (first + np.random.default_rng(epoch).permutation(count)).tolist()


class Stream:
    """Has its state and its epoch in the iterable, like a dataset of Hugging Face."""

    def __init__(self, first=0, buffer=1, broken=None):
        self.first, self.buffer, self.broken = first, buffer, broken
        self.epoch = self.read = self.start = self.num_yielded = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        self.read, self.start = self.start, 0
        return self.generate(shuffle(self.epoch, self.first))

    def generate(self, order):
        # The state counts the examples in the buffer as read.
        while chunk := order[self.read : self.read + self.buffer]:
            self.read += len(chunk)
            for number in chunk:
                if number == self.broken:
                    raise OSError("the disk is gone")
                self.num_yielded += 1
                yield {"id": number}

    def state_dict(self):
        return {"read": self.read}

    def load_state_dict(self, state):
        self.start = state["read"]


class Batches:
    """Has its state in the iterator, as bytes, like a loader of Grain."""

    def __init__(self, first=0, count=20):
        self.order = shuffle(0, first, count)

    def __iter__(self):
        return BatchIterator(self.order)


class BatchIterator:
    def __init__(self, order):
        self.order, self.read = order, 0

    def __iter__(self):
        return self

    def __next__(self):
        if self.read >= len(self.order):
            raise StopIteration
        self.read += 4
        return {"id": np.array(self.order[self.read - 4 : self.read])}

    def get_state(self):
        return bytes([self.read])

    def set_state(self, state):
        self.read = state[0]


class Generator:
    """Has the methods of PyTorch's generator, and draws 0, 1, 2 and so on."""

    def manual_seed(self, seed):
        self.state = seed
        return self

    def get_state(self):
        return self.state

    def set_state(self, state):
        self.state = state

    def draw(self):
        self.state += 1
        return self.state - 1


class Seeded:
    """Draws an order and then a seed for workers, like torchdata's loader.

    Its state restores the order, but leaves the generator as before the second draw.
    """

    def __init__(self):
        self.generator, self.pending = Generator().manual_seed(0), None

    def __iter__(self):
        self.seed, self.read = self.generator.draw(), 0
        self.generator.draw()
        if self.pending:
            (self.seed, self.read), self.pending = self.pending, None
            self.generator.set_state(self.seed + 1)
        return self.generate(shuffle(self.seed))

    def generate(self, order):
        for number in order[self.read :]:
            self.read += 1
            yield {"id": number}

    def state_dict(self):
        return [self.seed, self.read]

    def load_state_dict(self, state):
        self.pending = state


def read(data, steps):
    return [x for step in steps for x in data.batch_at(step)["id"].tolist()]


def save(data, step):
    """Returns a checkpoint's entries, after reading ahead as a run does."""
    read(data, range(step, step + 4))
    return json.loads(json.dumps([data.fingerprint.loader.describe(step)]))


def resume(data, step, entries, may_restart=False):
    data.fingerprint.loader.resume(step, entries, may_restart=may_restart)
    return data


STREAMED = [x for epoch in range(9) for x in shuffle(epoch)]
KINDS = {
    "examples": (lambda: diamond.dataset(Stream(), batch=4), STREAMED),
    "a lossy state": (lambda: diamond.dataset(Stream(buffer=7), batch=4), STREAMED),
    "a generator": (
        lambda: diamond.dataset(Seeded(), batch=4),
        [x for epoch in range(9) for x in shuffle(2 * epoch)],
    ),
    "batches": (lambda: diamond.dataset(Batches()), shuffle(0, count=20) * 9),
    "an iterator": (lambda: diamond.dataset(iter(Batches())), shuffle(0, count=20) * 9),
}


@pytest.mark.parametrize("kind", KINDS)
def test_it_goes_on_from_every_step_of_two_epochs(kind):
    make, expected = KINDS[kind]
    whole = make()
    for step in range(1, 13):
        resumed = resume(make(), step, save(whole, step))
        assert read(resumed, range(step, step + 9)) == expected[4 * step :][:36]


@pytest.mark.parametrize("kind", KINDS)
def test_an_earlier_batch_is_found_again(kind):
    make, expected = KINDS[kind]
    data = make()
    save(data, 8)
    for step in 30, 9, 31, 0, 20, 3, 8:
        assert read(data, [step]) == expected[4 * step :][:4]


def test_a_checkpoint_without_generators_resumes_its_epoch():
    make, expected = KINDS["a generator"]
    [entry] = save(make(), 6)
    names = "epoch", "num_items", "state", "epoch_state"
    entry["position"] = {name: entry["position"][name] for name in names}
    data = resume(make(), 6, [entry])
    assert read(data, range(6, 11)) == expected[24:44]
    later = resume(make(), 7, save(data, 7))
    assert read(later, range(7, 20)) == read(data, range(7, 20))


def test_a_whole_state_spares_reading_the_epoch_again():
    entries, stream = save(diamond.dataset(Stream(), batch=2), 5), Stream()
    data = diamond.dataset(stream, batch=2)
    stream.num_yielded = 0
    resume(data, 5, entries)
    assert stream.num_yielded == 2 * batches.NUM_CHECKED_BATCHES


def test_datasets_of_one_iterator_begin_alike_and_do_not_disturb_each_other():
    iterator, expected = iter(Batches()), shuffle(0, count=20)
    first = diamond.dataset(iterator)
    assert read(first, range(2)) == expected[:8]
    second = diamond.dataset(iterator)
    assert read(second, range(4)) == expected[:16]
    assert read(first, [2]) == expected[8:12]


def test_a_loader_begins_with_the_epoch_that_it_was_given():
    def make():
        stream = Stream(buffer=7)
        stream.set_epoch(2)
        return diamond.dataset(stream, batch=4)

    whole = make()
    assert read(whole, range(12)) == STREAMED[44:92]
    assert read(resume(make(), 7, save(whole, 7)), range(7, 12)) == STREAMED[72:92]


@pytest.mark.parametrize("num_steps", [0, 7])
def test_moving_a_loader_that_a_dataset_has_read_is_announced(num_steps):
    iterator, stream = iter(Batches()), Stream()
    for loader, batch, move in (
        (iterator, None, lambda: iterator.set_state(bytes([12]))),
        (stream, 4, lambda: stream.set_epoch(5)),
    ):
        first = read(diamond.dataset(loader, batch=batch), [0])
        read(diamond.dataset(loader, batch=batch), range(num_steps))
        move()
        with pytest.warns(UserWarning, match="earlier `diamond.dataset`.*new loader"):
            assert read(diamond.dataset(loader, batch=batch), [0]) == first


def test_moving_a_loader_between_its_dataset_and_the_run_is_announced():
    iterator = iter(Batches())
    data = diamond.dataset(iterator)
    iterator.set_state(bytes([12]))
    data = data.for_process(0, lambda digest: [digest])
    with pytest.warns(UserWarning, match="state or epoch has changed"):
        assert read(data, [0]) == shuffle(0, count=20)[:4]


def test_a_resume_that_cannot_be_exact_is_announced(monkeypatch):
    entries = save(diamond.dataset(Stream(buffer=7), batch=4), 2)
    with pytest.warns(UserWarning, match=r"from batch 2 on.*its data or its random"):
        resume(diamond.dataset(Stream(first=50), batch=4), 2, entries)
    monkeypatch.setattr(batches, "MAX_REPLAYED_EXAMPLES", 7)
    with pytest.warns(UserWarning, match="shuffle buffer, and the 8 of this epoch"):
        data = resume(diamond.dataset(Stream(buffer=7), batch=4), 2, entries)
    assert read(data, [2]) == STREAMED[14:18]


def test_a_loader_that_fails_on_its_own_state_is_read_again(monkeypatch):
    class Failing(Stream):
        def load_state_dict(self, state):
            self.start = [0][state["read"]]

    entries = save(diamond.dataset(Failing(), batch=4), 2)
    monkeypatch.setattr(batches, "MAX_REPLAYED_EXAMPLES", 7)
    with pytest.warns(UserWarning, match=r"reading 8 examples again.*IndexError"):
        data = resume(diamond.dataset(Failing(), batch=4), 2, entries)
    assert read(data, range(2, 9)) == STREAMED[8:36]


def test_a_state_that_does_not_fit_is_refused_unless_the_change_is_accepted():
    entries = save(diamond.dataset(Batches()), 2)
    data = diamond.dataset(Stream(), batch=4)
    with pytest.raises(DataError, match=r"does not take the checkpoint's.*--change"):
        resume(data, 2, entries)
    with pytest.warns(UserWarning, match="starts at its beginning"):
        resume(data, 2, entries, may_restart=True)
    assert read(data, [2, 3]) == STREAMED[:8]


def test_a_short_batch_is_left_out_with_one_warning():
    data = diamond.dataset(Batches(count=10))
    with pytest.warns(UserWarning, match="fewer than 4 examples") as caught:
        assert read(data, range(6)) == shuffle(0, count=10)[:8] * 3
    assert len(caught) == 1


def test_held_out_data_is_arrays_or_any_iterable_that_ends(monkeypatch):
    held_out = diamond.dataset(Batches(), held_out=Batches(50, 10)).held_out()
    assert held_out["id"].tolist() == shuffle(0, 50, 10)
    for source in {"id": np.arange(3)}, ({"id": x} for x in range(3)):
        data = diamond.dataset(Stream(), batch=4, held_out=source)
        assert data.held_out()["id"].tolist() == [0, 1, 2]
    monkeypatch.setattr(items, "MAX_HELD_OUT_ITEMS", 5)
    with pytest.raises(ValueError, match=r"`held_out`.*not ended after 6 items"):
        diamond.dataset(Stream(), batch=4, held_out=itertools.repeat({"id": 1}))


class Unstorable(Stream):
    def state_dict(self):
        return {"read": [object()]}


class IterableDataset(list):
    """Has a length and `__getitem__`, as a subclass of PyTorch's may."""


@pytest.mark.parametrize(
    ("source", "options", "words"),
    [
        ((x for x in [1]), {}, "`generator` has no state.*`StatefulDataLoader`"),
        (IterableDataset([1]), {"batch": 1}, "`IterableDataset` has no state"),
        (Unstorable(), {"batch": 4}, "value of type object"),
        (Stream(), {}, "single examples, pass `batch`"),
        (Batches(count=0), {}, "it is empty"),
        (Batches(), {"held_out": 0.1}, "cannot be split"),
        (Batches(), {"seed": 1}, "omit `seed`"),
        (Batches(), {"partition": diamond.Even(), "sites": 2}, "`partition` needs"),
        ([{"id": 1}], {}, "a dataset needs `batch`"),
    ],
)
def test_what_cannot_be_resumed_or_read_is_refused(source, options, words):
    with pytest.raises(ValueError, match=words):
        diamond.dataset(source, **options)


def test_random_numbers_outside_the_state_are_announced():
    class Noisy(Stream):
        def generate(self, order):
            return ({"id": next(counter)} for _ in super().generate(order))

    counter = itertools.count()
    with pytest.warns(UserWarning, match="another first batch"):
        diamond.dataset(Noisy(), batch=4)
    data = diamond.dataset(lambda step: {"id": np.full(4, next(counter))})
    with pytest.warns(UserWarning, match="two different batches for the same step"):
        data.batch_at(0)


def test_a_state_that_only_this_process_would_take_is_announced():
    class Named(Stream):
        def state_dict(self):
            return {"read": self.read, "source": repr(self).encode()}

    with pytest.warns(UserWarning, match="names an object by its address"):
        diamond.dataset(Named(), batch=4)


def test_a_batched_map_dataset_is_not_batched_again_in_silence():
    class BatchMapDataset(Batches):
        to_iter_dataset = None

        def __len__(self):
            return 5

        def __getitem__(self, row):
            return {"id": np.array(self.order[4 * row :][:4])}

    class Mapped(BatchMapDataset):
        parents = (BatchMapDataset(),)

    assert read(diamond.dataset(Mapped()), range(5)) == shuffle(0, count=20)
    with pytest.warns(UserWarning, match="yields batches already"):
        diamond.dataset(Mapped(), batch=2)


@pytest.mark.parametrize("num_parts", [1, 3])
def test_a_part_of_a_repeated_map_dataset_is_read_in_its_order(num_parts):
    class Repeated(Stream):
        to_iter_dataset = None

        def __len__(self):
            return sys.maxsize // num_parts

        def __getitem__(self, row):
            return {"id": row}

    assert read(diamond.dataset(Repeated(), batch=4), range(5)) == shuffle(0)[:20]


def test_a_state_is_stored_as_plain_data():
    state = {
        "$": [None, True, 2**70, 0.1, "a", b"\xff", {3}],
        (1, 2): {"b": np.arange(6, dtype=">u2").reshape(2, 3), "a": np.float32(0.1)},
    }
    assert repr(decode_state(encode_state(state))) == repr(state)
    pointers = encode_state(np.zeros(1)).replace("<f8", "O")
    for text in pointers, '{"$": "os.system"}':
        with pytest.raises(ValueError, match=r"OBJECT|unknown type"):
            decode_state(text)


class Process:
    """One of several processes, which take turns in threads."""

    def __init__(self, rank, values, barrier):
        self.rank, self.num_processes = rank, len(values)
        self.values, self.barrier = values, barrier

    def all_gather(self, value):
        self.values[self.rank] = json.dumps(value)
        self.barrier.wait()
        values = [*map(json.loads, self.values)]
        self.barrier.wait()
        return values


def in_processes(loaders, function, batch=None):
    """Returns `function(data, peers)` of a process for each loader."""
    values, barrier = [None] * len(loaders), threading.Barrier(len(loaders), timeout=60)

    def work(rank):
        peers, data = Process(rank, values, barrier), loaders[rank]
        data = diamond.dataset(data, batch=batch)
        return function(load_data(scheme(1), ReadOptions(), data, peers)[0], peers)

    with ThreadPoolExecutor(len(loaders)) as pool:
        return list(pool.map(work, range(len(loaders))))


def test_different_loaders_share_a_batch_and_equal_ones_each_have_it_whole():
    def read_own(data, peers):
        rows = slice(2 * peers.rank, 2 * peers.rank + 2)
        return data.example_shapes()["id"].shape, data.batch_at(1, rows)["id"].tolist()

    different = in_processes([Stream(), Stream(50)], read_own, batch=4)
    assert different == [((4,), STREAMED[2:4]), ((4,), shuffle(0, 50)[2:4])]
    equal = in_processes([Stream(), Stream()], read_own, batch=4)
    assert equal == [((4,), STREAMED[4:6]), ((4,), STREAMED[6:8])]
    with pytest.raises(DataError, match=r"need rows 2 to 3.*yields rows 4 to 7"):
        in_processes([Batches(), Batches(50)], read_own)
    with pytest.raises(DataError, match="`batch=3` cannot be divided among 2"):
        in_processes([Stream(), Stream(50)], read_own, batch=3)


def test_loaders_that_only_begin_alike_are_noticed():
    other = Batches()
    other.order[4:] = range(16)
    with pytest.raises(RunError, match="processes 0 and 1 began alike"):
        in_processes(
            [Batches(), other],
            lambda data, peers: describe_loaders(data.fingerprint.loader, 1, {}, peers),
        )


def scheme(steps, settings=""):
    return diamond.loads(f"train {{ steps = {steps}; {settings} }}")


def train(out, steps, data, settings="", poison=-1, **options):
    """Returns a weight that depends on the batches and on their order."""

    def loss(model, batch):
        squares = jnp.square(model["w"] - batch["id"] * jnp.arange(4) / 9)
        return jnp.mean(squares * jnp.where(batch["id"] == poison, jnp.nan, 1))

    result = diamond.run(
        scheme(steps, f"optimizer = sgd(learning_rate = 0.1); {settings}"),
        out,
        model=lambda rngs: {"w": jnp.zeros(())},
        loss=loss,
        data=data,
        progress=False,
        **options,
    )
    return float(result.load_model()["w"])


def as_function(numbers):
    return diamond.dataset(lambda step: {"id": np.array(numbers[4 * step :][:4])})


def test_a_run_resumes_with_the_batch_after_the_last_trained_one(tmp_path):
    expected = train(tmp_path / "whole", 34, as_function(STREAMED))
    train(tmp_path / "parts", 29, diamond.dataset(Stream(buffer=7), batch=4))
    stream = Stream(buffer=7)
    data = diamond.dataset(stream, batch=4)
    assert train(tmp_path / "parts", 34, data) == expected
    assert stream.num_yielded < 4 * 30  # It has not read the earlier epochs again.
    assert train(tmp_path / "again", 34, data) == expected


def test_a_rollback_reads_its_batches_again(tmp_path):
    order = shuffle(0, count=120)
    options = {"settings": "checkpoint = 12; non_finite = skip", "poison": order[90]}
    expected = train(tmp_path / "function", 26, as_function(order), **options)
    train(tmp_path / "loader", 23, Batches(count=120), **options)
    assert train(tmp_path / "loader", 26, Batches(count=120), **options) == expected


def test_a_run_saves_when_its_loader_fails_and_goes_on_once_it_is_mended(tmp_path):
    broken = diamond.dataset(Stream(buffer=7, broken=STREAMED[17]), batch=4)
    with pytest.raises(RunError, match=r"batch 4 .*OSError: the disk.*step 4 is kept"):
        train(tmp_path / "run", 8, broken)
    mended = train(tmp_path / "run", 8, diamond.dataset(Stream(buffer=7), batch=4))
    assert mended == train(tmp_path / "whole", 8, as_function(STREAMED))


def test_only_another_number_of_different_loaders_needs_change(tmp_path):
    out = tmp_path / "run"
    train(out, 3, diamond.dataset(Stream(), batch=4))
    data = diamond.dataset(Stream(), batch=4)
    beside_another = data.for_process(0, lambda digest: [digest, "another"])
    with pytest.raises(SetupError, match=r"loaders: saved 1, now 2(?s:.*)--change"):
        train(out, 6, beside_another)
    resumed = train(out, 6, data.for_process(0, lambda digest: [digest, digest]))
    assert resumed == train(tmp_path / "whole", 6, as_function(STREAMED))


def test_a_plugin_may_return_a_loader_which_actors_and_sites_refuse(tmp_path):
    @diamond.data
    def numbered():
        return Pairs()

    class Pairs(Batches):
        def __iter__(self):
            return PairIterator(self.order)

    class PairIterator(BatchIterator):
        def __next__(self):
            return (super().__next__()["id"][:, None] / 9,) * 2

    own = diamond.loads(
        "model mlp { width = 2 }; data numbered { }; mesh { host = 2 }\n"
        "train { loss = mean_squared_error }; replicas over host { }"
    )
    limits = {"min_members": 1, "num_spares": 0, "max_restarts": 0}
    assert load_data(own, ReadOptions(), None, ALONE)[0].fingerprint.loader
    with pytest.raises(SetupError, match="a served run cannot save the state"):
        SiteSetup(own, 0, tmp_path, {}, True, print)._open_data(gather_locally, print)
    with pytest.raises(SetupError, match="actors cannot save the state of a loader"):
        launch.launch_islands(
            own, None, NoProgress(), root=tmp_path, run_dir=tmp_path / "run", **limits
        )


def test_a_built_in_model_is_compiled_for_a_batch_alone():
    tokens = jax.ShapeDtypeStruct((2, 8), np.int32)
    batch = {"x": tokens, "y": tokens}
    text = "model transformer {{ layers = 1; width = 8; heads = 1; context = 8; {} }}"
    program = diamond.compile(
        diamond.loads(text.format("vocabulary = 11")), batch=batch
    )
    assert any(11 in x.shape for x in jax.tree.leaves(program.abstract_state.params))
    with pytest.raises(ValueError, match="add a `data` block, or set its `vocabulary`"):
        diamond.compile(diamond.loads(text.format("")), batch=batch)


@pytest.fixture
def libraries(monkeypatch):
    if not all(map(importlib.util.find_spec, ("grain", "datasets", "torchdata"))):
        pytest.skip("needs the loaders of Grain, Hugging Face and torchdata")
    for name, value in real_loaders.OFFLINE.items():
        monkeypatch.setenv(name, value)
    # Each worker of each new iterator would otherwise import these for seconds.
    multiprocessing.set_forkserver_preload(
        ["datasets", "torchdata.stateful_dataloader"]
    )


@pytest.mark.slow
@pytest.mark.usefixtures("libraries")
@pytest.mark.parametrize("kind", real_loaders.LOADERS)
def test_a_real_loader_goes_on_from_its_state_twice(kind, tmp_path):
    def make():
        loader, batch = real_loaders.LOADERS[kind](tmp_path, 0, 1)
        return diamond.dataset(loader, batch=batch)

    whole = make()
    expected = read(whole, range(40))
    for first in 0, 96, 192:
        assert sorted(expected[first : first + 96]) == [*range(96)]
    for step in (1, 12) if kind == "grain_workers" else (1, 5, 11, 12, 13, 24):
        data = resume(make(), step, save(whole, step))
        assert read(data, range(step, step + 3)) == expected[8 * step :][:24]
        data = resume(make(), step + 3, save(data, step + 3))
        assert read(data, range(step + 3, 40)) == expected[8 * (step + 3) :]


@pytest.mark.slow
@pytest.mark.usefixtures("libraries")
@pytest.mark.parametrize("kind", ["streamed", "stateful_stream", "stateful_sampler"])
def test_a_real_loader_begins_with_the_epoch_that_it_was_given(kind, tmp_path):
    make = real_loaders.LOADERS[kind]
    loader, batch = make(tmp_path, 0, 1)
    expected = read(diamond.dataset(loader, batch=batch), range(24, 40))
    loader, batch = make(tmp_path, 0, 1)
    parts = loader, getattr(loader, "dataset", None), getattr(loader, "sampler", None)
    next(x for x in parts if hasattr(x, "set_epoch")).set_epoch(2)
    assert read(diamond.dataset(loader, batch=batch), range(16)) == expected


@pytest.mark.slow
@pytest.mark.usefixtures("libraries")
@pytest.mark.parametrize("epoch", [0, 2])
@pytest.mark.parametrize("workers", [None, 0, 2])
def test_a_real_stream_begins_at_the_state_that_it_was_given(workers, epoch, tmp_path):
    from torchdata.stateful_dataloader import StatefulDataLoader

    def make(epoch=0):
        stream, _ = real_loaders.streamed(tmp_path, 0, 1, buffer=0)
        stream.set_epoch(epoch)
        if workers is None:
            return stream
        return StatefulDataLoader(stream, None, num_workers=workers)

    def start_at_state(loader):
        loader.load_state_dict(state)
        return diamond.dataset(loader, batch=8)

    expected = read(diamond.dataset(make(epoch), batch=8), range(17))[6:][:128]
    used = make(epoch)
    iterator = iter(used)
    assert len([*itertools.islice(iterator, 6)]) == 6
    state, loader = used.state_dict(), make()
    whole = start_at_state(loader)
    assert read(whole, range(16)) == expected
    resumed = resume(start_at_state(make()), 3, save(whole, 3))
    assert read(resumed, range(3, 16)) == expected[24:]
    # A notebook's cell may be run again, and may look at the data.
    next(iter(loader))
    assert read(diamond.dataset(loader, batch=8), [0]) == expected[:8]
    assert read(start_at_state(loader), [0]) == expected[:8]
    next(iterator)
    state = used.state_dict()
    with pytest.warns(UserWarning, match="earlier `diamond.dataset`"):
        start_at_state(loader)


@pytest.mark.slow
@pytest.mark.usefixtures("libraries")
def test_a_lost_shuffle_buffer_is_reported_only_if_it_stays_lost(
    tmp_path, monkeypatch, caplog
):
    def make():
        return diamond.dataset(real_loaders.streamed(tmp_path, 0, 1)[0], batch=8)

    entries = save(make(), 5)
    logger = logging.getLogger("datasets.iterable_dataset")
    monkeypatch.setattr(logger, "handlers", [caplog.handler])
    read(resume(make(), 5, entries), range(5, 20))
    assert "shuffle buffer" not in caplog.text
    monkeypatch.setattr(batches, "MAX_REPLAYED_EXAMPLES", 7)
    with pytest.warns(UserWarning, match="shuffle buffer"):
        read(resume(make(), 5, entries), [5])
    assert "shuffle buffer" in caplog.text


def start_processes(kind, folder, size, *names):
    """Runs `real_loaders.main` to its end, and returns the exit codes."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    command = [sys.executable, "-m", real_loaders.__name__, kind, folder]
    processes = [
        subprocess.Popen(
            [*map(str, (*command, rank, size, port, *names))],
            cwd=Path(__file__).parents[4],
            env=environment(),
            start_new_session=True,
        )
        for rank in range(size)
    ]
    try:
        return [process.wait(600) for process in processes]
    finally:
        for process in processes:
            process.kill()


@pytest.mark.slow
@pytest.mark.usefixtures("libraries")
@pytest.mark.parametrize("size", [1, 2])
@pytest.mark.parametrize(
    "kind", ["grain_loader", "streamed", "stateful_workers", "nodes"]
)
def test_a_killed_run_ends_with_the_bits_of_an_undisturbed_one(kind, size, tmp_path):
    codes = start_processes(kind, tmp_path, size, "whole", "killed")
    assert -signal.SIGKILL in codes
    assert start_processes(kind, tmp_path, size, "resumed") == [0] * size
    seen = []
    for rank in range(size):
        whole, killed, resumed = (
            (tmp_path / f"{name}-{rank}.txt").read_text().splitlines()
            for name in ("whole", "killed", "resumed")
        )
        assert len(whole) == real_loaders.NUM_STEPS
        assert len(killed) > 13  # The second epoch has begun.
        assert killed == whole[: len(killed)]
        assert resumed == whole[real_loaders.CHECKPOINT_STEP :]
        bits = (tmp_path / f"whole-{rank}.bits").read_text()
        assert bits
        assert (tmp_path / f"resumed-{rank}.bits").read_text() == bits
        seen += [int(x) for line in whole[:12] for x in line.split()[1:]]
    assert sorted(seen) == [*range(real_loaders.NUM_EXAMPLES)] != seen
