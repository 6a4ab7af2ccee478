"""One host's training by each of PyTorch's methods.

The same code runs in a process on a host of a network (`torch_steps.py`), and in a
thread beside the other hosts (`torch_curves.py`).
"""

import contextlib
import functools
import itertools
import logging
import threading
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from benchmarks.thin_links.frontier.torch_model import Model, loaded, name_parameter
from benchmarks.thin_links.frontier.torch_optimizers import build_optimizer
from benchmarks.thin_links.frontier.torch_recipe import Recipe, Rounds
from benchmarks.thin_links.frontier.torch_sparse import SparseMean
from benchmarks.thin_links.frontier.torch_training import tensors

# torchft's default, ten a second, would take a good part of a thin link.
HEARTBEAT = timedelta(seconds=10)
# Threads that compute at once lose their time to handing over the interpreter's lock.
_COMPUTING = threading.Lock()


class Peer(NamedTuple):
    """Where a host is among the others.

    Attributes:
        rank: Its number.
        address: Where the others reach it.
        store: Shared by all hosts, to find each other.
        timeout: How long it waits for the others.
    """

    rank: int
    address: str
    store: dist.Store
    timeout: timedelta


class Host(NamedTuple):
    """What a method is given.

    Attributes:
        recipe: The training.
        peer: The host's place in it.
        model: Its replica.
        optimizer: Its inner optimizer.
        stack: Takes what must be closed in the end.
    """

    recipe: Recipe
    peer: Peer
    model: Model
    optimizer: torch.optim.Optimizer
    stack: contextlib.ExitStack


def open_host(
    recipe: Recipe, peer: Peer, stack: contextlib.ExitStack, *, is_compiled: bool
) -> Host:
    """Returns a host with the initial weights, after compiling both passes if asked."""
    dtype = torch.tensor(recipe.weights["embed"]).dtype
    model = loaded(recipe.model, recipe.weights, dtype)
    if is_compiled:
        # One graph for all methods, so that they share the compiler's cache.
        torch._dynamo.config.optimize_ddp = False
        model.compile(dynamic=False)
        model(*tensors(recipe.get_batch(0, peer.rank))).backward()
    return Host(recipe, peer, model, build_optimizer(model, recipe.optimizer), stack)


def train_host(host: Host) -> Iterator[None]:
    """Takes a step whenever it is advanced. After the last, the steps start over."""
    return TRAINERS[host.recipe.method](host)


def _train_ddp(host: Host) -> Iterator[None]:
    replica = DistributedDataParallel(
        host.model,
        process_group=_connect(host),
        init_sync=False,
        forward_sync_buffers=False,  # Or every step would send the rotary tables.
        gradient_as_bucket_view=True,
    )
    # Its passes wait for the other hosts, so they cannot take turns.
    for _ in _compute_gradients(host, replica, contextlib.nullcontext()):
        host.optimizer.step()
        yield


def _train_torchft(host: Host) -> Iterator[None]:
    """Trains with torchft's streaming DiLoCo, uncompressed: it quantizes only on GPUs.

    torchft sends a fragment `delay` steps before a multiple of `every / fragments` and
    merges it at that multiple. Diamond sends it at the multiple and merges it `delay`
    steps later. Starting torchft's count after `delay` steps makes them the same.
    """
    from torchft.local_sgd import DiLoCo

    rounds, named = host.recipe.rounds, dict(host.model.named_parameters())
    fragments = [
        nn.ParameterList(named[name_parameter(path)] for path in paths)
        for paths in rounds.fragments
    ]
    diloco = DiLoCo(
        _start_manager(host),
        fragments,
        host.optimizer,
        [_build_outer(list(fragment), rounds) for fragment in fragments],
        sync_every=rounds.every,
        use_bucketization=True,  # One all-reduce a fragment, and not one a tensor.
        fragment_sync_delay=rounds.delay,
        fragment_update_alpha=rounds.merge,
    )
    for step in _compute_gradients(host, host.model, _COMPUTING):
        if step == rounds.delay:
            host.stack.enter_context(diloco)
        host.optimizer.step()
        # torchft would drop the round and go on, faster than the links allow.
        if error := diloco._manager.errored():
            raise error
        yield


def _train_sparseloco(host: Host) -> Iterator[None]:
    """Trains with SparseLoCo. As in Covenant, the outer rate scales only the mean."""
    rounds, parameters = host.recipe.rounds, list(host.model.parameters())
    anchors = [parameter.detach().clone() for parameter in parameters]
    outer, exchange = _build_outer(anchors, rounds), _open_exchange(host)
    for step in _compute_gradients(host, host.model, _COMPUTING):
        with _COMPUTING:
            host.optimizer.step()
        if (step + 1) % rounds.every == 0:
            for anchor, parameter in zip(anchors, parameters, strict=True):
                anchor.grad = anchor - parameter.data
            exchange.average([anchor.grad for anchor in anchors])
            outer.step()
            for anchor, parameter in zip(anchors, parameters, strict=True):
                parameter.data.copy_(anchor)
        yield


def _train_demo(host: Host) -> Iterator[None]:
    """Trains with DeMo, whose momentum holds gradients times the learning rate."""
    parameters, exchange = list(host.model.parameters()), _open_exchange(host)
    for _ in _compute_gradients(host, host.model, _COMPUTING):
        lr = host.optimizer.param_groups[0]["lr"]
        exchange.average([parameter.grad for parameter in parameters], lr)
        host.optimizer.step()
        yield


TRAINERS: dict[str, Callable[[Host], Iterator[None]]] = {
    "ddp": _train_ddp,
    "torchft": _train_torchft,
    "sparseloco": _train_sparseloco,
    "demo": _train_demo,
}


def _compute_gradients(
    host: Host, model: nn.Module, turn: contextlib.AbstractContextManager[object]
) -> Iterator[int]:
    """Yields the number of each step, from 0, once it lacks only the update."""
    rates = host.recipe.optimizer.rates
    for step in itertools.count():
        batch = host.recipe.get_batch(step % len(rates), host.peer.rank)
        host.optimizer.param_groups[0]["lr"] = rates[step % len(rates)]
        with turn:
            host.optimizer.zero_grad()
            model(*tensors(batch)).backward()
        yield step


def _build_outer(parameters: list[torch.Tensor], rounds: Rounds) -> torch.optim.SGD:
    nesterov = rounds.momentum > 0
    return torch.optim.SGD(parameters, rounds.lr, rounds.momentum, nesterov=nesterov)


def _connect(host: Host) -> dist.ProcessGroup:
    """Returns a group over gloo. `init_process_group` gives a process one rank."""
    peer, gloo = host.peer, dist.ProcessGroup.BackendType.GLOO
    place = (peer.store, peer.rank, host.recipe.num_hosts)
    group = dist.ProcessGroup(*place)
    group._set_default_backend(gloo)
    backend = dist.ProcessGroupGloo(*place, peer.timeout)
    group._register_backend(torch.device("cpu"), gloo, backend)
    return group


def _open_exchange(host: Host) -> SparseMean:
    gather = functools.partial(_gather, _connect(host))
    return SparseMean(list(host.model.parameters()), host.recipe.sparsity, gather)


def _gather(group: dist.ProcessGroup, message: np.ndarray) -> np.ndarray:
    messages = torch.empty(group.size(), len(message), dtype=torch.uint8)
    group.allgather([list(messages)], [torch.from_numpy(message)]).wait()
    return messages.numpy()


def _start_manager(host: Host) -> object:
    """Returns torchft's manager for a host. The first host also has the lighthouse."""
    from torchft import Manager, ProcessGroupGloo
    from torchft.checkpointing.pg_transport import PGTransport
    from torchft.coordination import LighthouseServer

    logging.getLogger("torchft.manager").setLevel(logging.ERROR)  # It misses NCCL.
    peer, size, timeout = host.peer, host.recipe.num_hosts, host.peer.timeout
    if peer.rank == 0:
        lighthouse = LighthouseServer(
            f"{peer.address}:0",
            min_replicas=size,
            heartbeat_timeout_ms=timeout // timedelta(milliseconds=1),
        )
        host.stack.callback(lighthouse.shutdown)
        port = lighthouse.address().rpartition(":")[2]
        peer.store.set("lighthouse", f"http://{peer.address}:{port}")
    # Each host is a replica group of one, with a store that must outlive this call.
    store = dist.TCPStore(peer.address, 0, is_master=True, wait_for_workers=False)
    host.stack.callback(store.num_keys)
    group = ProcessGroupGloo(timeout)
    manager = Manager(
        group,
        load_state_dict=None,
        state_dict=None,
        min_replica_size=size,
        use_async_quorum=False,  # DiLoCo insists.
        timeout=timeout,
        quorum_timeout=timeout,
        rank=0,
        world_size=1,
        store_addr=peer.address,
        store_port=store.port,
        lighthouse_addr=peer.store.get("lighthouse").decode(),
        replica_id=f"host{peer.rank}",
        hostname=peer.address,
        heartbeat_interval=HEARTBEAT,
        checkpoint_transport=PGTransport(group, timeout, torch.device("cpu")),
        init_sync=False,
    )
    host.stack.callback(manager.shutdown)
    return manager
