"""Shuffled loaders of Grain, Hugging Face and torchdata, and a run that is killed.

Each function takes a folder for files, a rank and a number of processes, and returns a
loader with the `batch` that `diamond.dataset` needs for it. An epoch has 12 steps.
"""

import functools
import json
import os
import signal
import sys
from pathlib import Path

import numpy as np

NUM_EXAMPLES, BATCH = 96, 8
OFFLINE = {
    "HF_HUB_OFFLINE": "1",
    "HF_DATASETS_OFFLINE": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
}
EXAMPLES = [{"id": number} for number in range(NUM_EXAMPLES)]


def grain_loader(folder, rank, size, workers=0):
    import grain
    from absl import flags

    flags.FLAGS.mark_as_parsed()
    shard = grain.sharding.ShardOptions(rank, size)
    sampler = grain.samplers.IndexSampler(NUM_EXAMPLES, shard, True, 1, seed=3)
    return grain.DataLoader(
        data_source=EXAMPLES,
        sampler=sampler,
        operations=[grain.transforms.Batch(BATCH // size)],
        worker_count=workers,
    ), None


def grain_batches(folder, rank, size):
    import grain

    shuffled = grain.MapDataset.source(EXAMPLES).shuffle(3).repeat()
    return shuffled[rank::size].batch(BATCH // size), None


def grain_window(folder, rank, size):
    import grain

    examples = grain.MapDataset.source(EXAMPLES)[rank::size].to_iter_dataset()
    shuffle = grain.experimental.WindowShuffleIterDataset
    return shuffle(examples, window_size=20, seed=3), BATCH


def grain_iterator(folder, rank, size):
    import grain

    shuffled = grain.MapDataset.source(EXAMPLES).shuffle(3)[rank::size]
    return iter(shuffled.to_iter_dataset().batch(BATCH // size)), None


def streamed(folder, rank, size, buffer=20):
    import datasets
    from datasets.distributed import split_dataset_by_node

    folder = folder / f"files-{rank}"
    folder.mkdir(exist_ok=True)
    files = [folder / f"{number}.jsonl" for number in range(4)]
    for number, file in enumerate(files):
        file.write_text("".join(json.dumps(x) + "\n" for x in EXAMPLES[number::4]))
    stream = datasets.IterableDataset.from_json(
        [*map(str, files)], cache_dir=str(folder / "cache")
    )
    stream = split_dataset_by_node(stream, rank, size)
    stream = stream.shuffle(seed=3, buffer_size=buffer) if buffer else stream
    next(iter(stream))  # Users look at their data, which changes the reported state.
    return stream, BATCH


def stateful(folder, rank, size, **options):
    from torchdata.stateful_dataloader import StatefulDataLoader

    own = EXAMPLES[rank::size]
    return StatefulDataLoader(own, BATCH // size, shuffle=True, **options), None


def stateful_seeded(folder, rank, size, **options):
    import torch

    generator = torch.Generator().manual_seed(3)
    return stateful(folder, rank, size, generator=generator, **options)


def stateful_weighted(folder, rank, size, **options):
    """The sampler has no state, and draws its order at an epoch's first item."""
    import torch
    from torchdata.stateful_dataloader import StatefulDataLoader

    own, generator = EXAMPLES[rank::size], torch.Generator().manual_seed(3)
    sampler = torch.utils.data.WeightedRandomSampler(
        [1] * len(own), len(own), replacement=False, generator=generator
    )
    return StatefulDataLoader(own, BATCH // size, sampler=sampler, **options), None


def stateful_sampler(folder, rank, size):
    from torchdata.stateful_dataloader import StatefulDataLoader
    from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

    sampler = StatefulDistributedSampler(EXAMPLES, size, rank, seed=3)
    return StatefulDataLoader(EXAMPLES, BATCH // size, sampler=sampler), None


def stateful_stream(folder, rank, size, **options):
    from torchdata.stateful_dataloader import StatefulDataLoader

    stream, _ = streamed(folder, rank, size)
    return StatefulDataLoader(stream, BATCH // size, **options), None


def nodes(folder, rank, size):
    from torch.utils.data import DistributedSampler, default_collate
    from torchdata import nodes

    node = nodes.SamplerWrapper(DistributedSampler(EXAMPLES, size, rank, seed=3))
    node = nodes.Batcher(nodes.Mapper(node, EXAMPLES.__getitem__), BATCH // size)
    return nodes.Loader(nodes.Prefetcher(nodes.Mapper(node, default_collate), 3)), None


LOADERS = {
    "grain_loader": grain_loader,
    "grain_workers": functools.partial(grain_loader, workers=2),
    "grain_batches": grain_batches,
    "grain_window": grain_window,
    "grain_iterator": grain_iterator,
    "streamed": streamed,
    "streamed_in_order": functools.partial(streamed, buffer=0),
    "stateful": stateful,
    "stateful_workers": functools.partial(stateful, num_workers=2),
    "stateful_persistent": functools.partial(
        stateful, num_workers=2, persistent_workers=True
    ),
    "stateful_seeded": stateful_seeded,
    "stateful_seeded_workers": functools.partial(stateful_seeded, num_workers=2),
    "stateful_seeded_persistent": functools.partial(
        stateful_seeded, num_workers=2, persistent_workers=True
    ),
    "stateful_weighted": stateful_weighted,
    "stateful_weighted_workers": functools.partial(stateful_weighted, num_workers=2),
    "stateful_sampler": stateful_sampler,
    "stateful_stream": stateful_stream,
    "stateful_stream_workers": functools.partial(stateful_stream, num_workers=2),
    "nodes": nodes,
}
NUM_STEPS, CHECKPOINT_STEP, KILLED_STEP = 30, 9, 16


def main(kind, folder, rank, size, port, *names):
    """Trains in a directory for each name, and is killed in the one named `killed`."""
    import jax
    import jax.numpy as jnp

    folder, rank, size = Path(folder), int(rank), int(size)
    if size > 1:
        jax.distributed.initialize(f"127.0.0.1:{port}", size, rank)
    import diamond
    from diamond.runtime.core.training.backends import MeshEngine

    scheme = diamond.loads(
        f"train {{ steps = {NUM_STEPS}; checkpoint = {CHECKPOINT_STEP} }}; "
        f"mesh {{ host = {size} }}; replicas over host {{ }}"
    )
    take_step, save = MeshEngine.step, diamond.runtime.core.training.loop.RunStore.save

    def step(engine, state, batch):
        with (folder / f"{name}-{rank}.txt").open("a") as file:
            print(int(state.step), *batch["id"], file=file)
        if name == "killed" and int(state.step) == KILLED_STEP:
            os.killpg(0, signal.SIGKILL)  # The test gives each process its own group.
        return take_step(engine, state, batch)

    def save_and_wait(store, state, **fields):
        save(store, state, **fields)
        store.wait()

    def loss(model, batch):
        return jnp.mean(jnp.square(jnp.tanh(model["w"] * batch["id"] / 50) - 0.3))

    MeshEngine.step = step
    diamond.runtime.core.training.loop.RunStore.save = save_and_wait
    loader, batch = LOADERS[kind](folder, rank, size)
    for name in names:
        result = diamond.run(
            scheme,
            folder / name.replace("resumed", "killed"),
            model=lambda rngs: {"w": jnp.ones(())},
            loss=loss,
            data=diamond.dataset(loader, batch=batch),
            progress=False,
        )
        program = diamond.compile(
            scheme,
            lambda rngs: {"w": jnp.ones(())},
            loss,
            batch={"id": np.ones(8, int)},
        )
        state = diamond.restore(program, result.checkpoint.parent.parent)
        leaves = [x for x in jax.tree.leaves(state) if getattr(x, "dtype", 0) == "f4"]
        bits = [np.asarray(x.addressable_data(0)).tobytes().hex() for x in leaves]
        (folder / f"{name}-{rank}.bits").write_text(" ".join(bits))


if __name__ == "__main__":
    main(*sys.argv[1:])
