"""Plans the rounds, evaluations and traffic of a run whose sites are whole replicas.

`plan_replicas` gives a `ReplicaSpec`, which says at which steps a round ends or the
sites evaluate, which arrays then travel, and how many bytes a site sends in all.
"""

import hashlib
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path

import jax

from diamond.compiler.actors.island import Island
from diamond.compiler.program.buffer_views import view_one_replica
from diamond.compiler.step.spikes import SPIKES_KEY
from diamond.compiler.step.state import State
from diamond.compiler.step.task import PREDICTED
from diamond.dsl.emit import emit_scheme
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.members import count_member_devices
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.dsl.vocabulary.queries.roles import (
    has_noisy_metrics,
    is_masked,
    replicas_agree_after,
)
from diamond.runtime.actors.messages import Layouts
from diamond.runtime.actors.rounds.protocol import make_round_config
from diamond.runtime.actors.rounds.state_transfer import (
    find_private_names,
    select_replica,
)
from diamond.runtime.assembly.session import open_session
from diamond.runtime.core.checkpoints import leaves, resize
from diamond.runtime.core.data.dataset import Dataset, LogFn
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.rules import CURRENT, Rules
from diamond.runtime.core.data.sites.dataset import SiteDataset
from diamond.runtime.core.tasks.tracing import trace_model_state
from diamond.runtime.core.training.evaluation.site_metrics import choose_bins
from diamond.runtime.core.training.schedule import crosses_multiple
from diamond.runtime.core.training.session import Session
from diamond.runtime.devices import prepare_devices
from diamond.runtime.extensions.privacy.metrics import list_noisy_sums
from diamond.runtime.failures import InvalidSchemeError, wrap_value_errors
from diamond.runtime.federation.replicas.link_bytes import estimate_link_bytes
from diamond.runtime.federation.replicas.pieces import Pieces
from diamond.runtime.federation.spec.run_spec import RunSpec, count_bytes, sketch_arrays


def plan_replicas(
    scheme: Scheme,
    root: Path,
    data: Dataset,
    note: LogFn,
    *,
    is_traced: bool,
    rules: Rules = CURRENT,
) -> ReplicaSpec:
    """Plans a scheme for opened data, and returns the spec.

    The coordinator passes `is_traced`. It only traces the steps to learn their shapes,
    for which virtual devices suffice.
    """
    devices = prepare_devices(
        count_member_devices(scheme),
        precision=scheme.train.precision,
        force_virtual=is_traced,
        on_cpu=find_regime(scheme.model).is_on_host,
    )
    # The policy is not needed again, since a site has checked its data against it while
    # opening the data.
    scheme = replace(scheme, policy=None)
    session = open_session(
        scheme,
        root,
        engine=None,
        force_virtual=is_traced,
        user_data=data,
        note=note,
        reading=ReadOptions(rules=rules),
    )
    spec = ReplicaSpec(session, devices)
    if has_noisy_metrics(scheme):
        _ = spec.sum_names  # This refuses metrics that no noise could cover.
    if is_masked(scheme) and any(map(spec.needs_mean, spec.list_evaluated_steps())):
        raise InvalidSchemeError(
            "the sums are masked, but the run ends between two exchanges, so each site "
            "would send its own model: change `steps`, or remove `adaptive`"
        )
    return spec


class ReplicaSpec(RunSpec):
    """A scheme as planned for sites that are replicas, with the schedule of rounds.

    Attributes:
        island: The training program of one site, which is compiled on first use.
        binned: How a site counts its held-out examples in bins of scores for `auroc`,
            or None if the scheme does not need that.
    """

    def __init__(self, session: Session, devices: list[jax.Device]) -> None:
        self.session = session
        scheme = session.scheme
        task = session.logged_task
        self.num_sites = self.num_replicas = scheme.mesh[0].size
        self.num_steps = scheme.train.steps
        self.make_round_config = partial(make_round_config, scheme)
        shapes = session.step_shapes
        with wrap_value_errors():
            self.island = Island(
                scheme=scheme,
                task=task,
                plan=session.plan,
                batch_shapes=shapes,
                devices=devices,
            )
        self.binned = choose_bins(self.island.program, session.data)
        self.bin_layouts = [self.binned.layout] if self.binned else []
        self._course = max((x.course for x in session.plan.agreements), default=())
        self.step_examples = session.step_examples // self.num_sites
        if session.regime.step_reads_all_rows:
            assert isinstance(session.data, SiteDataset)
            own = session.data.datasets.values()
            self.step_examples = sum(data.num_examples or 0 for data in own)

    def ends_round(self, step: int) -> bool:
        """Returns whether the sites exchange in a zero-based step."""
        return self.island.has_collectives(step)

    def is_round_end(self, step: int) -> bool:
        """Returns whether one round ends and the next begins after `step` steps."""
        is_inside = 0 < step < self.num_steps
        return self.ends_round(step - 1) if is_inside else step in (0, self.num_steps)

    def is_evaluated(self, step: int, ends_run: bool = False) -> bool:
        """Returns whether the round that ends after `step` steps is evaluated."""
        # A model that learns by sums stops when it converges, so its final evaluation
        # may come at any step.
        if ends_run and self.session.regime.may_converge:
            return True
        ends = (s for s in reversed(range(step)) if self.is_round_end(s))
        every = self.session.scheme.train.evaluate
        return step >= self.num_steps or crosses_multiple(next(ends, 0), step, every)

    def needs_mean(self, step: int) -> bool:
        """Returns whether the sites send their replicas after `step` steps.

        They do so if an evaluation is due while their models differ, because the mean
        of the models is what is evaluated.
        """
        return self.is_evaluated(step) and not self.sites_agree(step)

    def sites_agree(self, step: int) -> bool:
        """Returns whether all sites have the same model after `step` steps."""
        return replicas_agree_after(self.session.scheme, step, self._course)

    def follows_from_means(self, batches: Sequence[Pieces]) -> bool:
        """Returns whether a site can catch up on an exchange from its results alone.

        That holds if the results that all sites get alike determine their common state.
        """
        # In gossip or a ring, each site gets different results, so no common ones
        # exist. A model that learns by sums cannot catch up either: catching up repeats
        # only the compiled step, and such a model is updated outside it.
        is_passed_on = any("collective-permute" in pieces.kinds for pieces in batches)
        is_shared = bool(batches and batches[-1].shared) and not is_passed_on
        # Under masks, all sites take part in every round, so none has to catch up.
        is_shared &= not is_masked(self.session.scheme)
        return is_shared and not self.session.regime.step_reads_all_rows

    def list_evaluated_steps(self) -> list[int]:
        """Returns the steps after which the sites evaluate."""
        ends = (s for s in range(1, self.num_steps + 1) if self.is_round_end(s))
        return [step for step in ends if self.is_evaluated(step)]

    def estimate_sent_bytes(self) -> float:
        """Returns what a site sends in the rounds of an undisturbed run."""
        # A site with a policy sends no norm. Its few bytes are left out for all sites,
        # since a stored consent quotes this total, and lapses if that changes.
        session = self.session
        link = estimate_link_bytes(session.scheme, session.plan, counts_norm=False)
        num_replicas = sum(map(self.needs_mean, self.list_evaluated_steps()))
        in_rounds = link.step.sent * self.num_steps if link else 0.0
        in_bins = len(self.list_evaluated_steps()) * count_bytes(self.bin_layouts)
        return in_rounds + in_bins + num_replicas * count_bytes(self.replica_layouts)

    def init(self) -> State:
        """Returns the initial state of a site."""
        return self.island.program.init(jax.random.key(self.session.scheme.train.seed))

    def list_common(self, step: int) -> dict[str, tuple[str, tuple[int, ...]]]:
        """Returns the layouts, by name, of the state for a site that rejoins at `step`.

        The first array is the step. At a step at which all sites have the same model,
        these arrays follow from the results of the exchanges alone, and so reveal
        nothing new about a site. They exclude what one site's data has shaped: its
        optimizer, its residuals of compression, and the state of the exchanges among
        its own devices.
        """
        program = self.island.program
        state = program.abstract_state
        axis = program.plan.axes[0].name
        common = ["params/", "variables/", "average/"]
        common += [f"rules/{axis}.", f"mixers/{axis}."]
        # The optimizer's state normally differs between sites. It does not if only
        # gradients have been exchanged so far, as in a scheme that begins with
        # synchronous steps. Every site has then applied the same mean gradients, so
        # that state is common too, and so are the recent norms.
        if all(
            exchange.subject == "gradients" or exchange.agreement.start >= step
            for exchange in self.session.plan.exchanges
            if exchange.agreement.axis == axis
        ):
            common += ["optimizer/", f"rules/{SPIKES_KEY}"]
        own = resize.find_per_replica_names(state, axis)
        private = {name for name in own if not name.startswith(tuple(common))}
        private |= find_private_names(state, axis)
        frozen = program.executables.frozen
        (params, _), (average, _) = map(frozen.split, (state.params, state.average))
        targets = leaves.to_targets(state._replace(params=params, average=average))
        return {
            n: (x.dtype.name, x.shape) for n, x in targets.items() if n not in private
        }

    def list_common_layouts(self, step: int) -> Layouts:
        """Returns the values of `list_common`."""
        return list(self.list_common(step).values())

    @cached_property
    def replica_layouts(self) -> Layouts:
        """The types and shapes of a model, without its frozen weights."""
        program = self.island.program
        replica = select_replica(program.abstract_state, program.executables.frozen)
        return [(leaf.dtype.name, leaf.shape) for leaf in replica]

    @cached_property
    def sum_names(self) -> list[str]:
        """The values that an evaluation sums over a site's held-out examples."""
        task = self.session.task
        shapes = self.session.row_shapes
        outputs = jax.eval_shape(task.measure, trace_model_state(task), shapes)
        names = sorted(outputs.keys() - {PREDICTED})
        is_noisy = has_noisy_metrics(self.session.scheme)
        return list_noisy_sums(task, names) if is_noisy else names

    @cached_property
    def digest(self) -> str:
        """A digest of the planned scheme, its state's shapes and any model files.

        A site is admitted only if its digest equals the coordinator's.
        """
        text = emit_scheme(self.session.scheme) + repr(self.list_common(self.num_steps))
        # The steps at which exchanges are due enter the digest too. An adaptive period
        # may derive them from the learning rate, which devices may round differently,
        # and the sites would then exchange at different steps.
        text += "".join(map(str, self._course))
        files = b"".join(self.session.model_files.values())
        return hashlib.sha256(text.encode() + files).hexdigest()

    @cached_property
    def start_sketch(self) -> list[float]:
        """Two numbers that identify the initial weights: a norm and a fixed projection.

        A digest would not do, because devices round the weights differently.
        """
        # An accelerator's array keeps its copy on the host, so this reads a view.
        arrays = jax.tree.leaves(self.init().params)
        return sketch_arrays(view_one_replica(x, x.shape) for x in arrays)
