"""Has the tiny model that all stories train, and says what its weights should be.

The arithmetic is real, so a stale message or a wrong optimizer state changes the
result. It is cheap because each scheme is planned and compiled once for all stories,
and `shortcuts.py` computes nothing twice.
"""

import copy
import dataclasses
import functools
import json
import shutil
from typing import NamedTuple
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.actors.rounds.replica import ReplicaStepper
from diamond.runtime.actors.stages.job import StageJob
from diamond.runtime.actors.stages.step import StageStepper
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.weights.safetensors import write_tensors
from diamond.runtime.core.checkpoints.leaves import name_leaves
from diamond.runtime.core.data.sites.dataset import SiteDataset
from diamond.runtime.federation.replicas import spec as replica_spec
from diamond.runtime.federation.stages import spec as stage_spec
from tests.simulation import shortcuts
from tests.simulation.hub import BASE_NAME
from tests.simulation.patches import Patches

EVALUATE_EVERY = 4
ARCHIVE_EVERY = 6
BATCH = 12
FILES = "points.npz", "more.npz"
SITE_FILE = "site{site}.npz"  # Under privacy, each site needs rows of its own.
MOMENTUM = 0.5
# With this width, a copy of a stage takes several pieces, and can break off midway.
WIDTH = 12


class Block(nnx.Module):
    def __init__(self, rngs):
        self.layer = _make_layer(WIDTH, WIDTH, rngs)

    def __call__(self, x):
        return x + jnp.tanh(self.layer(x))


@diamond.model
class Tiny(nnx.Module):
    def __init__(self, *, rngs):
        self.embed = _make_layer(3, WIDTH, rngs)
        self.blocks = nnx.List([Block(rngs) for _ in range(3)])
        self.head = _make_layer(WIDTH, 2, rngs)

    def __call__(self, x):
        x = self.embed(x)
        for block in self.blocks:
            x = block(x)
        return self.head(x)


def _make_layer(num_inputs, num_outputs, rngs):
    def initialize(key, shape, dtype):
        # Random numbers from JAX would take longer to compile than all the rest.
        return jnp.asarray(np.random.RandomState(0).normal(0, 0.2, shape), dtype)

    return nnx.Linear(
        num_inputs, num_outputs, use_bias=False, kernel_init=initialize, rngs=rngs
    )


@diamond.rule
def shrinking(every: int = 2):
    """Takes a smaller share of the replicas' mean progress in each round."""

    def init(params):
        return {"anchor": params, "num_rounds": 0}

    def send(params, state, key):
        return jax.tree.map(jnp.subtract, params, state["anchor"]), state

    def receive(params, mean, state, key):
        count = state["num_rounds"] + 1
        params = jax.tree.map(lambda x, y: x + y / count, state["anchor"], mean)
        return params, {"anchor": params, "num_rounds": count}

    return init, send, receive


@dataclasses.dataclass(frozen=True)
class Settings:
    """What the stories vary in a scheme.

    Attributes:
        rule: The clauses of the block `replicas`.
        is_coded: Whether each cut and direction of a pipeline has bits of its own.
        is_adapted: Whether LoRA trains a base that each machine gets from the Hub.
        is_private: Whether the training is differentially private.
    """

    num_stages: int = 1
    num_replicas: int = 1
    rule: str = ""
    num_steps: int = 12
    rate: float = 0.02
    keeps_best: bool = True
    is_coded: bool = False
    is_adapted: bool = False
    is_private: bool = False
    file: str = FILES[0]

    @property
    def num_sites(self):
        return self.num_stages * self.num_replicas

    @property
    def evaluated_steps(self):
        # A private run that has used up its budget may end at any step.
        return [*range(EVALUATE_EVERY, self.num_steps, EVALUATE_EVERY), self.num_steps]

    @property
    def is_exact(self):
        return "consistency" not in self.rule and not self.is_coded

    @property
    def has_quorum(self):
        return "quorum" in self.rule

    @property
    def is_masked(self):
        return "masked" in self.rule

    @property
    def is_evaluated_at_start(self):
        """Under a plugin's rule, an evaluation needs the mean of a round."""
        return "shrinking" not in self.rule

    @property
    def frozen_layers(self):
        # Replicas share their compiled programs here, which hold the frozen weights.
        is_single = self.num_stages > 1 and self.num_replicas == 1
        return ("embed", "head") if is_single and not self.is_adapted else ()

    def trains(self, path):
        """Returns whether training changes a parameter."""
        if self.is_adapted:
            return "/adapter/" in path
        return not path.startswith(self.frozen_layers)

    def recut(self):
        return dataclasses.replace(self, num_stages=3 if self.num_stages == 2 else 2)

    def agrees_at(self, step):
        """Returns whether a rule has just made the replicas' weights equal."""
        return "(every = 2" in self.rule and step % 2 == 0

    def load_scheme(self):
        return parse_scheme(self.format_scheme())

    def format_scheme(self):
        axes = []
        blocks = []
        if self.num_replicas > 1:
            axes.append(f"site = {self.num_replicas}")
            blocks.append(f"replicas over site {{ {self.rule} }}")
        if self.num_stages > 1:
            axes.append(f"stage = {self.num_stages}")
            count = 2 if self.num_stages == 3 else 1
            arguments = f"microbatches = {count}"
            if self.is_coded:
                bits = "[1.5, 3]" if self.num_stages == 3 else "[2.5], predict = true"
                arguments += f", compression = rotated(gradient_bits = {bits})"
            blocks.append(f"parallelism {{ pipeline({arguments}) over stage }}")
        if axes:
            blocks.append(f"mesh {{ {'; '.join(axes)} }}")
        clauses = {
            "keep = best": self.keeps_best,
            "allow = [new_split]": self.file != FILES[0],
            f'pretrained = "{BASE_NAME}"; adapt = lora(rank = 2)': self.is_adapted,
            "privacy = private(epsilon = 8, delta = 1e-4, clip = 1)": self.is_private,
        }
        groups = ", ".join(
            f'group(paths = ["{layer}*"], frozen = true)'
            for layer in self.frozen_layers
        )
        source = f'file = "{self.file}"'
        if self.is_private:
            source = f'file = "{SITE_FILE}"; partition = files'
        text = f"""
            scheme study
            model tiny {{}}
            data arrays {{ {source}; batch = {BATCH}; held_out = 0.05 }}
            train {{
              optimizer = sgd(lr = {self.rate}, momentum = {MOMENTUM})
              steps = {self.num_steps}; precision = fp64
              checkpoint = 2; evaluate = {EVALUATE_EVERY}; archive = {ARCHIVE_EVERY}
              groups = [{groups}]
              {"; ".join(x for x, is_given in clauses.items() if is_given)}
            }}
        """
        return "\n".join([text, *blocks])


_QUORUM = "redundancy = quorum(members = 1)"
# A returning replica catches up from the means only if they are compressed.
_LOCAL = (
    "consistency = local(every = 2, outer = nesterov); "
    "compression = int8(block = 16, feedback = true)"
)
TWO_STAGES = Settings(num_stages=2)
THREE_STAGES = Settings(num_stages=3)
REPLICAS = Settings(num_replicas=3, rule=_LOCAL)
SERVER = Settings(
    num_replicas=3, rule=f"centralization = parameter_server(shards = 2); {_LOCAL}"
)
QUORUM = Settings(num_stages=2, num_replicas=2, rule=_QUORUM, num_steps=8)
LOCAL_QUORUM = dataclasses.replace(
    QUORUM, rule=f"{_LOCAL}; {_QUORUM}", keeps_best=False
)
# This run ends between two exchanges, so its model is a mean of unequal replicas.
LOCAL_TEAMS = dataclasses.replace(
    LOCAL_QUORUM, rule="consistency = local(every = 3)", is_coded=True
)
ADAPTED = Settings(num_stages=2, num_steps=8, is_adapted=True)
OWN_RULE = Settings(num_replicas=3, rule="consistency = shrinking(every = 2)")
MASKED = Settings(
    num_replicas=3,
    rule="centralization = allreduce(masked = true); consistency = local(every = 2)",
    num_steps=8,
)
PRIVATE = Settings(
    num_replicas=3, rule="consistency = local(every = 2)", num_steps=8, is_private=True
)


@functools.cache
def parse_scheme(text):
    return load_text(text)[0]


class Update(NamedTuple):
    """One step of synchronous training.

    Attributes:
        groups: Pairs of a parameter's name and the replicas whose gradients count. They
            differ between stages if a replica is lost in the middle of the step.
        position: How many batches of its file lie between the file's first step and
            this one. It is negative if the run has gone back behind that step.
    """

    rate: float
    num_replicas: int
    file: str
    position: int
    groups: frozenset = frozenset()


class Training:
    """The data, the compiled programs and the reference, which all stories share.

    Attributes:
        root: Has the data and the pretrained base, from which all runs are planned.
        base_files: The content of each file of that base.
    """

    def __init__(self, root):
        shortcuts.install(Patches())
        self.root = root
        self._data = {}
        for file, size in zip(FILES, (120, 127), strict=True):
            points = np.random.RandomState(0).normal(size=(size, 3))
            np.savez(root / file, x=points, y=(points[:, 0] > 0).astype(np.int32))
            session = open_session(Settings(file=file).load_scheme(), root)
            self._data[file] = session.data
        for site in range(PRIVATE.num_sites):
            shutil.copy(root / FILES[0], root / SITE_FILE.format(site=site))
        self.base_files = _write_base(root / BASE_NAME, session.task)
        self._references = {}
        self._specs = {}
        self._programs = {}

    def install(self, patches, take_time):
        """Shares plans between commands, and has each step call `take_time`."""
        for module, name, replacement in [
            (stage_spec, "plan_stages", self._plan_stages),
            (replica_spec, "plan_replicas", self._plan_replicas),
        ]:
            plan = functools.partial(replacement, getattr(module, name))
            patches.replace_everywhere(module, name, plan)
        make_program = StageJob.make_program

        def get_program(job, devices, stage):
            scheme = job.hosted.scheme
            train = dataclasses.replace(scheme.train, keep=None, steps=1)
            key = (
                dataclasses.replace(scheme, train=train, data=None),
                stage,
                tuple(job.parts[stage].blocks),
            )
            if key not in self._programs:
                self._programs[key] = make_program(job, devices, stage)
            return self._programs[key]

        patches.setattr(StageJob, "make_program", get_program)
        patches.call_before(StageStepper, "_run_passes", take_time)
        patches.call_before(ReplicaStepper, "_step", take_time)

    def _plan_stages(self, plan, hosted, root, run, description, note, **options):
        # All cuts that the sites are told are the default one.
        hosted = hosted._replace(saved_cut=None)
        has_data = options.get("own") is not None
        key = hosted, json.dumps(description, sort_keys=True), has_data
        if key not in self._specs:
            self._specs[key] = plan(
                hosted, self.root, run, description, _ignore, **options
            )
        spec = copy.copy(self._specs[key])
        spec.job = copy.copy(spec.job)
        store = spec.job.store
        spec.job.store = dataclasses.replace(
            store, run=run, warn=note, meta=dict(store.meta)
        )
        return spec

    def _plan_replicas(self, plan, scheme, root, data, note, **options):
        sites = tuple(data.datasets) if isinstance(data, SiteDataset) else ()
        key = scheme, sites, options["is_traced"]
        if key not in self._specs:
            self._specs[key] = plan(scheme, self.root, data, _ignore, **options)
        return copy.copy(self._specs[key])

    def get_reference(self, *, is_adapted):
        if is_adapted not in self._references:
            scheme = Settings(is_adapted=is_adapted).load_scheme()
            # A request to the Hub would change the first story that comes here.
            with mock.patch("diamond.runtime.assembly.pretrained.fetch_pretrained"):
                task = open_session(scheme, self.root).task
            self._references[is_adapted] = Reference(task, self._data)
        return self._references[is_adapted]


class Reference:
    """SGD on one device, which shares only the task with a served run."""

    def __init__(self, task, data):
        self._data = data
        self._differentiate = jax.jit(jax.grad(task.loss))
        initial = task.init(jax.random.key(0))
        if task.load_weights:
            initial = task.load_weights(initial)
        self._structure = jax.tree.structure(initial)
        params = _name_params(initial)
        self._states = {(): (params, dict.fromkeys(params, 0.0))}

    def compute(self, updates):
        """Returns the weights and the momentum after a tuple of `Update`s, by name."""
        if updates not in self._states:
            *earlier, update = updates
            params, momentum = map(dict, self.compute(tuple(earlier)))
            gradients = self._list_gradients(params, update)
            for name, group in update.groups:
                mean = np.mean([gradients[rank][name] for rank in group], axis=0)
                momentum[name] = MOMENTUM * momentum[name] + mean
                params[name] = params[name] - update.rate * momentum[name]
            self._states[updates] = params, momentum
        return self._states[updates]

    def _list_gradients(self, params, update):
        """Returns the gradient of each replica's share of a batch."""
        tree = jax.tree.unflatten(self._structure, params.values())
        size = BATCH // update.num_replicas
        shares = [slice(start, start + size) for start in range(0, BATCH, size)]
        # Other data begins with its second epoch, as no story finishes the first.
        data = self._data[update.file]
        if update.file != FILES[0]:
            data = dataclasses.replace(data, row_offset=data.num_examples)
        batches = [data.batch_at(update.position, rows) for rows in shares]
        return [_name_params(self._differentiate(tree, batch)) for batch in batches]


def _write_base(folder, task):
    """Writes other weights than the model's initial ones, and returns the files."""
    params = _name_params(task.init(jax.random.key(0)))
    tensors = {
        name.removeprefix("params/").replace("/", "."): np.float32(-array)
        for name, array in params.items()
    }
    folder.mkdir(parents=True)
    (folder / "config.json").write_text("{}")
    write_tensors(folder / "model.safetensors", tensors)
    return {path.name: path.read_bytes() for path in sorted(folder.iterdir())}


def _name_params(tree):
    return name_leaves({"params": jax.device_get(tree)})


def _ignore(note):
    """Drops a note of planning, which only the first story would get."""
