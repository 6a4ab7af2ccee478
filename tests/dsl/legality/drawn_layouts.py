"""Draws schemes of any mesh, strategies and exchanges, most of which are illegal."""

from random import Random
from typing import Any

from diamond.dsl import vocabulary as v
from diamond.dsl.vocabulary.privacy import Private


def _mostly(rng: Random, usual: Any, *others: Any) -> Any:
    return rng.choice(others) if rng.random() < 0.25 else usual


def _draw_task(rng: Random) -> tuple[Any, Any]:
    batch = _mostly(rng, 5040, 7, 32, 60)
    if rng.random() < 0.7:
        heads = rng.choice((4, 6, 7, 12))
        boundary = v.Bottleneck(width=4, every=rng.randint(1, 4))
        model = v.Transformer(
            layers=rng.choice((2, 5, 12, 13)),
            heads=heads,
            width=heads * _mostly(rng, 10, 5, 12) + _mostly(rng, 0, 0, 1),
            kv_heads=_mostly(rng, None, 1, 2, 3),
            context=rng.choice((30, 120, 128)),
            expansion=_mostly(rng, 4.0, 3.25, 8 / 3),
            window=_mostly(rng, None, 16),
            boundary=_mostly(rng, None, boundary),
            experts=_mostly(rng, None, 4, 6),
        )
        return model, v.Text(batch=batch)
    if rng.random() < 0.3:
        table = v.Table(files="a.csv", target="y", categories=("c",), batch=batch)
        return v.Clicks(rows=rng.choice((1024, 1260))), table
    mlp = v.Mlp(width=rng.choice((30, 64)), norm=_mostly(rng, "none", "batchnorm"))
    model = rng.choice((mlp, mlp, v.ConvNet(), v.ResNet(), None))
    return model, v.Digits(batch=batch)


def _draw_pipeline(rng: Random) -> v.Pipeline:
    schedule = rng.choice(("gpipe", "one_f_one_b", "interleaved", "zero_bubble"))
    chunks = rng.choice((2, 3, 5)) if schedule == "interleaved" else 1
    blocks = tuple(rng.randint(0, 6) for _ in range(rng.randint(2, 3)))
    return v.Pipeline(
        schedule,
        microbatches=rng.choice((1, 4, 6, 11)),
        chunks=_mostly(rng, chunks, chunks, 1, 2),
        blocks=_mostly(rng, (), blocks),
    )


def _draw_zero(rng: Random) -> v.Zero:
    codec = _mostly(rng, v.NoCompression(), v.Int8(), v.TopK(density=0.01))
    return v.Zero(rng.randint(1, 3), codec)


def _draw_strategy(rng: Random) -> Any:
    experts = v.Expert(experts=rng.choice((2, 6)), top_k=_mostly(rng, 2, 3))
    usual = (
        v.Tensor(),
        v.Sequence(rng.choice(("ring", "all_to_all"))),
        _draw_pipeline(rng),
        _draw_pipeline(rng),
        _mostly(rng, v.Expert(), experts),
    )
    rare = (
        v.Features(),
        v.Rows(store=_mostly(rng, "device", "host")),
        v.Ensemble(_mostly(rng, "average", "vote")),
    )
    return _mostly(rng, rng.choice(usual), *rare)


def _draw_replicas(rng: Random, axis: str) -> v.Replicas:
    if rng.random() < 0.4:
        return v.Replicas(axis)
    topologies = (
        v.ParameterServer(),
        v.Gossip(),
        v.Gossip(topology="pairs"),
        v.AllReduce(reduce="adasum"),
        v.AllReduce(reduce="majority"),
        v.AllReduce(algorithm="tree"),
    )
    rules = (
        v.Local(every=rng.choice((4, 10))),
        v.Local(every=10, delay=2),
        v.Local(every=10, outer=v.Call("lamb", (("lr", 0.1),))),
        v.Local(every=10, state=rng.choice(("average", "reset"))),
        v.Hogwild(max_staleness=2),
        v.Pipelined(),
        v.Asynchronous(max_staleness=2),
        v.StaleSynchronous(bound=2),
    )
    codecs = (
        v.Int8(),
        v.Sign(),
        v.Qsgd(),
        v.TopK(density=0.01),
        v.PowerSgd(rank=2),
        v.Dgc(density=0.01),
        v.OneBit(start=10),
    )
    return v.Replicas(
        axis,
        centralization=rng.choice((v.AllReduce(), rng.choice(topologies))),
        consistency=rng.choice((v.Synchronous(), *rules)),
        compression=rng.choice((v.NoCompression(), rng.choice(codecs))),
    )


def draw_scheme(rng: Random) -> v.Scheme:
    """Returns a scheme of one to four axes."""
    names = "abcd"[: rng.randint(1, 4)]
    num_outer = rng.randint(0, min(len(names), 2))
    zero = _draw_zero(rng)
    replicas, clauses = [], []
    for index, name in enumerate(names):
        if rng.random() < 0.03:
            continue
        if rng.random() < (0.85 if index < num_outer else 0.1):
            replicas.append(_draw_replicas(rng, name))
        elif rng.random() < 0.3:
            clauses.append(v.Parallel(_mostly(rng, zero, _draw_zero(rng)), name))
        else:
            clauses.append(v.Parallel(strategy := _draw_strategy(rng), name))
            if isinstance(strategy, v.Sequence | v.Expert) and rng.random() < 0.3:
                clauses.append(v.Parallel(zero, name))
        if rng.random() < 0.03:  # The axis gets a second role.
            clauses.append(v.Parallel(_draw_strategy(rng), name))
    optimizer = _mostly(rng, "adam", "adafactor", "muon", "prodigy", "sgd", "lion")
    train = v.Train(
        optimizer=v.Call(optimizer, (("lr", 0.01),)),
        accumulate=_mostly(rng, 1, 2, 3),
        remat=_mostly(rng, "none", "products", "block", "offload"),
        offload=_mostly(rng, "none", "optimizer", "parameters"),
        clip=_mostly(rng, None, 1.0),
        privacy=Private(epsilon=8.0, delta=1e-6) if rng.random() < 0.1 else None,
    )
    model, data = _draw_task(rng)
    return v.Scheme(
        "drawn",
        model=model,
        data=data,
        train=train,
        mesh=[v.Axis(name, rng.choice((1, 2, 2, 3, 3, 4, 5, 7))) for name in names],
        parallelism=clauses,
        replicas=replicas,
    )
