"""Spares the stories all work that has no bearing on recovery.

A story starts about ten commands, each of which would parse, plan, trace and describe
the same run. Here, such pure functions run once in a process, and a few checks of the
model and the devices do not run at all. A cached function must neither wait nor draw a
random number, or a story would depend on those before it.
"""

import copy
import functools
import json
import random
from pathlib import Path, PurePath

import jax
import numpy as np
from cryptography import x509

from diamond.compiler.actors.island import Island
from diamond.compiler.actors.stages.cut import cut_model
from diamond.compiler.actors.stages.groups import waits_for_group
from diamond.compiler.kernels.compiling import compile_on_call
from diamond.compiler.plan.plan import find_due_exchanges
from diamond.compiler.program.batches import put_global_array
from diamond.compiler.program.initializer import Initializer
from diamond.compiler.program.program import Program
from diamond.compiler.step.task import trace_init
from diamond.dsl.emit import emit_scheme
from diamond.dsl.load import load_source, load_stored
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline
from diamond.runtime.actors import event_loop, messages
from diamond.runtime.actors.check import find_group_problem
from diamond.runtime.actors.roles import warm_up_island
from diamond.runtime.actors.stages.member import warm_up_stage
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.assembly.preflight import preflight
from diamond.runtime.base.processes import finite_check
from diamond.runtime.base.storage import files, visibility
from diamond.runtime.base.storage.bucket_paths import is_copy
from diamond.runtime.base.storage.event_log import EventLog
from diamond.runtime.base.storage.packet_loss import write_packet_loss
from diamond.runtime.base.storage.run_layout import parse_step_name
from diamond.runtime.base.storage.sites import read_site_names, write_presence
from diamond.runtime.base.system.origin import find_pinned_url
from diamond.runtime.core.checkpoints import CheckpointStore, leaves, manifest
from diamond.runtime.core.checkpoints.identity import describe_run
from diamond.runtime.core.checkpoints.resize import find_per_replica_names
from diamond.runtime.core.tasks.user_code.digests import add_probes
from diamond.runtime.federation.coordinator import roster
from diamond.runtime.federation.disclosure import statement
from diamond.runtime.federation.network import (
    certificates,
    server,
    site,
    stream,
    uplink,
)
from diamond.runtime.federation.network.transfers import Transfers
from diamond.runtime.federation.replicas.spec import ReplicaSpec
from diamond.runtime.federation.site import meter
from diamond.runtime.federation.site.audit import AuditLog
from diamond.runtime.federation.site.stages import routes
from diamond.runtime.federation.spec.check import check_site_scheme
from diamond.runtime.federation.stages.capacity import check_room
from diamond.runtime.federation.stages.readers import open_own_data
from diamond.runtime.federation.stages.spec import PipelineSpec
from diamond.runtime.upgrade.former_words import update_words

MAX_CACHED = 4096  # Some keys have random names, and would fill the memory.

SKIPPED = [
    warm_up_island,
    warm_up_stage,
    preflight,
    check_room,
    CheckpointStore.check_free_space,
    finite_check.FiniteCheck.__init__,
    finite_check.FiniteCheck.find_non_finite,
    manifest.fsync_directory,
    visibility.refresh,
    write_presence,
    is_copy,
    uplink.Uplink.count_acknowledgements,
    write_packet_loss,
    files.check_directory,
    find_pinned_url,  # It would wait for git, for a time that no seed decides.
]


def _by_value(*arguments, **options):
    return *arguments, *options.items()


def _by_identity(first, *others):
    return id(first), *others


def _by_session(spec, *others):
    return id(spec.session), *others


def _by_types(tree):
    arrays, structure = jax.tree.flatten(tree)
    return structure, *[(type(x), x.dtype, x.shape) for x in arrays]


def _by_contents(*trees):
    return tuple([hash(np.asarray(x).tobytes()) for x in jax.tree.leaves(trees)])


# Each function stands with the one that makes a cache's key of its arguments.
CACHED = {
    emit_scheme: _by_value,
    load_stored: lambda text, name="": text,
    load_source: lambda source, overrides=(), vary=(): (source.text, *overrides, vary),
    check_site_scheme: _by_value,
    find_group_problem: _by_identity,
    open_own_data: lambda hosted, site, *_, **__: (hosted, site),
    open_scheme_data: lambda scheme, root, rank=0, *_, **__: (scheme, rank),
    statement.describe_run: lambda scheme, site, *_, **__: (scheme, site),
    cut_model: lambda hosted, *_: (hosted.scheme.mesh, hosted.scheme.train.adapt),
    parse_step_name: str,
    update_words: _by_value,
    HostedPipeline.join_stages: lambda hosted: id(hosted.scheme),
    trace_init: _by_value,
    find_due_exchanges: _by_identity,
    waits_for_group: _by_identity,
    Island.has_collectives: _by_identity,
    Program.init: lambda program, key: (id(program), program.executables.base is None),
    put_global_array: lambda array, *place: (_by_contents(array), array.dtype, *place),
    Program.shard: lambda program, batch: (id(program), _by_contents(batch)),
    ReplicaSpec.list_common: _by_session,
    ReplicaSpec.estimate_sent_bytes: _by_session,
    PipelineSpec.list_model: _by_session,
    leaves.record_leaves: _by_types,
    certificates.make_root: _by_value,
    certificates.derive_key: _by_value,
}
# The callers of these change the results, and so get copies.
CACHED_AND_COPIED = {
    describe_run: lambda scheme, *rest, **options: (scheme, repr((rest, options))),
    find_per_replica_names: _by_identity,
    leaves.to_targets: _by_identity,
    Initializer.init_selected: lambda self, paths, key: (id(self), *paths),
}


def install(patches):
    """Must precede all planning, and last as long as the process."""
    for function in SKIPPED:
        patches.replace(function, lambda *arguments, **options: None)
    for function, make_key in CACHED.items():
        patches.replace(function, cache(function, make_key))
    for function, make_key in CACHED_AND_COPIED.items():
        patches.replace(function, cache(function, make_key, hand_out=copy.copy))
    # A root certificate is cached, so its serial must not come from the story's seed.
    draw_serial = functools.partial(random.SystemRandom().randrange, 2**158, 2**159)
    patches.setattr(x509, "random_serial_number", draw_serial)
    # Each command has its own copy of a spec, which would compute these anew.
    for member in [*vars(ReplicaSpec).values(), *vars(PipelineSpec).values()]:
        if isinstance(member, functools.cached_property):
            patches.setattr(member, "func", cache(member.func, _by_session))
    patches.replace(add_probes, lambda digests, *_: digests)
    patches.replace(messages.decode_header, _decode_trusted_header)
    patches.replace(visibility.is_listed, Path.exists)
    patches.replace(read_site_names, lambda run_dir: {})
    _share_arrays(patches)
    patches.replace(compile_on_call, _compile_and_cache)
    _cache_names(patches)
    _skip_accounts(patches)
    _stretch_polls(patches)


def cache(function, make_key, hand_out=None):
    """Returns a function that calls `function` once for each key."""
    entries = {}

    def recall(*arguments, **options):
        key = make_key(*arguments, **options)
        if (entry := entries.get(key)) is None:
            if len(entries) >= MAX_CACHED:
                entries.clear()
            # With the arguments kept alive, no other object can get an `id` in the key.
            entry = entries[key] = function(*arguments, **options), arguments
        return hand_out(entry[0]) if hand_out else entry[0]

    return recall


def _decode_trusted_header(read_into):
    """Skips the checks of a header's syntax. Those of its fields remain."""
    length = bytearray(4)
    read_into(memoryview(length))
    text = bytearray(int.from_bytes(length))
    read_into(memoryview(text))
    header, layouts = json.loads(text.decode())
    return header, [(dtype, tuple(shape)) for dtype, shape in layouts]


def _share_arrays(patches):
    """Keeps every array valid, so that all sites and stories can use the same."""
    jit = jax.jit

    def jit_without_donation(*arguments, donate_argnums=(), **options):
        return jit(*arguments, **options)

    patches.setattr(jax, "jit", jit_without_donation)
    patches.setattr("jax._src.array.ArrayImpl.delete", lambda array: None)


def _compile_and_cache(jitted, mesh):
    """Looks a pass or an update up by a hash of its inputs, before it computes any."""
    return cache(compile_on_call(jitted, mesh), _by_contents)


def _cache_names(patches):
    """Caches the paths of files and of a state's arrays."""
    name_leaves = leaves.name_leaves
    list_names = cache(lambda tree: list(name_leaves(tree)), jax.tree.structure)

    def recall_names(tree, is_leaf=None):
        if is_leaf:
            return name_leaves(tree, is_leaf)
        return dict(zip(list_names(tree), jax.tree.leaves(tree), strict=True))

    patches.replace(name_leaves, recall_names)
    cache_paths = functools.lru_cache(MAX_CACHED, typed=True)
    for name in ("__truediv__", "with_name", "relative_to", "resolve"):
        patches.setattr(Path, name, cache_paths(getattr(Path, name)))
    patches.setattr(Path, "parent", property(cache_paths(PurePath.parent.fget)))


def _skip_accounts(patches):
    """Leaves out the logs of messages, and counts their bytes only roughly."""
    patches.setattr(AuditLog, "record", lambda *_, **__: (x for x in ()))
    patches.setattr(Transfers, "estimate_sent_bytes", lambda self, message: 100)
    patches.setattr(uplink.Uplink, "reserve", lambda self, num_bytes: 0.0)
    patches.setattr(meter, "ADVANCE", 100.0)
    write = EventLog.write

    def write_unless_input(log, event, *arguments, **options):
        if event != "heard":
            write(log, event, *arguments, **options)

    patches.setattr(EventLog, "write", write_unless_input)


def _stretch_polls(patches):
    """At their real rates, idle polls would take most of a story's processor time."""
    patches.replace_everywhere(event_loop, "POLL_SECONDS", 1.0)
    patches.setattr(roster, "POLL_SECONDS", 100.0)
    patches.setattr(uplink, "WATCH_SECONDS", 100.0)
    patches.setattr(server, "REVOCATION_SECONDS", 15.0)
    patches.setattr(site, "RETRY_SECONDS", 2.0)
    patches.setattr(routes, "WATCH_SECONDS", 10.0)
    patches.setattr(stream, "TICK_SECONDS", 2.5)
    patches.setattr(stream, "MIN_TICKS_PER_TIMEOUT", 1)
    patches.replace_everywhere(stream, "BEATS_PER_TIMEOUT", 5)
