"""Initializes LoRA adapters from the pretrained model or from saved `peft` adapters.

The rows of `tokens` begin as those of the pretrained model. A folder for `peft` is
converted to the scheme's `rank` and `alpha` without changing what the model computes.
Projections that share a matrix here, but have different first factors there, get ranks
side by side. Any ranks and layers that are left over begin as those of a new run do.
"""

import json
import math
import re
import zlib
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from diamond.dsl.legality.finding import format_names
from diamond.dsl.vocabulary.external_models.names import is_hub_name
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.queries.base_model import find_hub_model
from diamond.dsl.vocabulary.queries.groups import ADAPTER_KEY, find_group, is_target
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.base.weights.lazy import AbsentTensor, Deferred, Index, Weights
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.models.token_rows import find_tables, name_rows
from diamond.runtime.extensions.external_models.graphs.graph import TensorSpec
from diamond.runtime.extensions.external_models.pretrained.hugging_face import (
    COMPARED_ROWS,
    HEAD,
)
from diamond.runtime.extensions.external_models.pretrained.hugging_face_params import (
    ParamMapping,
    map_params,
)
from diamond.runtime.extensions.external_models.pretrained.peft_folder import (
    Factors,
    read_peft_folder,
)
from diamond.runtime.extensions.external_models.pretrained.slots import Slot
from diamond.runtime.failures import InvalidSchemeError

# An import leaves out these parts of a model, which text never passes through.
_ENCODER = re.compile(r"vision|visual|audio|multi_modal")
_OTHER_MODEL = "name the model that these adapters were trained for"
_FLOAT = np.dtype(np.float64)  # Loading rounds it to the run's type.


def start_adapters(
    scheme: Scheme,
    options: ReadOptions,
    specs: Mapping[str, TensorSpec],
    slots: Mapping[str, Slot],
    base: Weights,
) -> Weights:
    """Returns the first values that `lora` adds to the `base`, or replaces in it.

    Args:
        scheme: The scheme, which need not have `lora`.
        options: The directory of `start`, and the log for warnings.
        specs: The tensors of the model's graph, unless it is built in.
        slots: The places of all parameters, by their dotted names.
        base: The pretrained values, by the same names.

    Raises:
        DataError: If the folder cannot be read, or is no plain LoRA.
        InvalidSchemeError: If the scheme's adapters cannot hold it.
    """
    if (lora := scheme.train.adapt) is None:
        return {}
    values: Weights = {}
    for name, (table, dim) in find_tables(slots).items():
        if name not in base:
            read = partial(_read_rows, base[table], dim, lora.tokens, {})
            values[name] = Deferred(slots[name].shape, _FLOAT, read)
    if lora.start is not None:
        values |= _Conversion(scheme, options, specs, slots, base).convert()
    return values


def _read_rows(
    table: Any,
    dim: int,
    tokens: tuple[int, ...],
    given: Mapping[int, Any],
    index: Index,
) -> NDArray[Any]:
    """Returns the `given` vectors of some tokens, and those of `table` for the rest."""
    rows = [given[x] if x in given else _slice(table, dim, x, x + 1)[0] for x in tokens]
    return np.stack([row.astype(_FLOAT) for row in rows])[index]


def _slice(tensor: Any, dim: int, start: int, stop: int) -> NDArray[Any]:
    """Reads a range of one dim, which becomes the first."""
    region = (slice(None),) * dim + (slice(start, stop),)
    return np.moveaxis(np.asarray(tensor[region], _FLOAT), dim, 0)


class _Matrix(NamedTuple):
    """One matrix of the model, with the update of each projection that it holds."""

    num_inputs: int
    num_outputs: int  # of each projection
    updates: list[Factors | None]

    def place_ranks(self) -> list[slice]:
        """Returns the ranks of each update. Equal first factors share theirs."""
        places: list[slice] = []
        for update in self.updates:
            first = max((place.stop for place in places), default=0)
            own = slice(first, first + len(update.a) if update else first)
            for earlier, place in zip(self.updates, places, strict=False):
                if update and earlier and np.array_equal(update.a, earlier.a):
                    own = place
            places.append(own)
        return places

    def join_first(self, rank: int, random: np.random.RandomState) -> NDArray[Any]:
        """Returns the first factor, `[rank, inputs]`."""
        a = random.normal(0, self.num_inputs**-0.5, (rank, self.num_inputs))
        for update, ranks in zip(self.updates, self.place_ranks(), strict=True):
            if update:
                a[ranks] = update.a
        return a

    def join_second(self, rank: int, scale: float) -> NDArray[Any]:
        """Returns the second factor, `[outputs, rank]`, for a product with `scale`."""
        b = np.zeros((len(self.updates), self.num_outputs, rank))
        for own, update, ranks in zip(b, self.updates, self.place_ranks(), strict=True):
            if update:
                own[:, ranks] = update.b.astype(_FLOAT) * (update.scale / scale)
        return b.reshape(-1, rank)


def count_needed_rank(model: Transformer, factors: Mapping[str, Factors]) -> int:
    """Returns the least `rank` of `lora` at which a built-in model holds `factors`."""
    needed = 0
    for mapping in map_params(model):
        for part in mapping.split_experts() if mapping.num_experts else [mapping]:
            updates = [factors.get(x.removesuffix(".weight")) for x in part.hf_names]
            matrix = _Matrix(num_inputs=0, num_outputs=0, updates=updates)
            needed = max(needed, *(ranks.stop for ranks in matrix.place_ranks()))
    return needed


class _Conversion:
    """Converts a folder for `peft`. The arguments are those of `start_adapters`."""

    def __init__(
        self,
        scheme: Scheme,
        options: ReadOptions,
        specs: Mapping[str, TensorSpec],
        slots: Mapping[str, Slot],
        base: Weights,
    ) -> None:
        assert scheme.train.adapt and scheme.train.adapt.start is not None
        self._scheme = scheme
        self._lora = scheme.train.adapt
        self._note = options.log
        self._specs = specs
        self._slots = slots
        self._base = base
        self._lacks_weights = options.lacks_weights
        self._folder = read_peft_folder(options.root, scheme.train.adapt.start)
        # This has each further name of a shared tensor, such as a tied head.
        self._aliases = {x: name for name in specs for x in specs[name].aliases}
        self._mappings = [
            ParamMapping(name, (name,), spec.shape) for name, spec in specs.items()
        ]
        if isinstance(scheme.model, Transformer) and "embed" in slots:
            model = replace(scheme.model, vocabulary=slots["embed"].shape[0])
            self._mappings = list(map_params(model))
            self._aliases = {HEAD: self._mappings[0].hf_names[0]} if model.tied else {}
        self._by_hf_name = {x: each for each in self._mappings for x in each.hf_names}

    def convert(self) -> Weights:
        """Returns the values of all adapters, and of the layers that are replaced."""
        model = find_hub_model(self._scheme)
        tuned = self._folder.base
        if model and is_hub_name(tuned) and tuned.lower() != model.repo.lower():
            warning = (
                f"`{self._lora.start}` was trained for {tuned!a}, not {model.repo}"
            )
            self._note(as_warning(f"{warning}: check that their weights are the same"))
        factors = self._convert_factors()
        whole = self._convert_whole()
        rows = self._convert_rows(self._base | whole)
        return factors | rows | self._drop_frozen(whole)

    def _refuse(self, problem: str) -> InvalidSchemeError:
        return InvalidSchemeError(f"`{self._lora.start}` {problem}")

    def _rename(self, entries: Mapping[str, Any], suffix: str = "") -> dict[str, Any]:
        """Returns the folder's entries under the names of this model's tensors."""
        known = self._by_hf_name.keys() | self._aliases.keys()
        renamed = {}
        unknown = []
        for name, entry in entries.items():
            # A model for text and images may be imported as its bare decoder.
            bare = name.replace("language_model.", "", 1)
            forms = name, bare, bare.replace("model.", "model.language_model.", 1)
            if found := [x + suffix for x in forms if x + suffix in known]:
                renamed[found[0]] = entry
            else:
                unknown.append(name)
        if unknown:
            problem = f"changes {format_names(unknown, 3)}, which the model lacks"
            if not (renamed and all(map(_ENCODER.search, unknown))):
                raise self._refuse(f"{problem}: {_OTHER_MODEL}")
            warning = f"`{self._lora.start}` {problem}, so an export will lack that too"
            self._note(as_warning(warning))
        return renamed

    def _convert_factors(self) -> Weights:
        updates = self._rename(self._folder.factors, ".weight")
        values = {}
        needed_rank = 0
        for mapping in self._mappings:
            layer, _, leaf = mapping.name.rpartition(".")
            adapter = f"{layer}.{ADAPTER_KEY}"
            if leaf not in ("kernel", "weight") or f"{adapter}.a" not in self._slots:
                continue
            if not is_target(
                f"{layer.replace('.', '/')}/", self._lora.targets or ["*"]
            ):
                continue
            parts = mapping.split_experts() if mapping.num_experts else [mapping]
            matrices = [self._take_matrix(part, updates) for part in parts]
            ranks = (x.stop for matrix in matrices for x in matrix.place_ranks())
            needed_rank = max(needed_rank, *ranks)
            for name in (f"{adapter}.a", f"{adapter}.b"):
                read = partial(self._read_factor, name, mapping, matrices)
                values[name] = Deferred(self._slots[name].shape, _FLOAT, read)
        if left := [name for name, update in updates.items() if update.b.any()]:
            advice = 'widen `targets` of `lora`, as to ["*"]'
            if self._aliases.keys() & left:
                advice = "a tied head takes no adapter, so merge them with `peft`"
            raise self._refuse(f"also adapts {format_names(left, 3)}: {advice}")
        if needed_rank > self._lora.rank:
            largest = max(self._folder.factors.values(), key=lambda x: len(x.a))
            problem = f"has rank {len(largest.a)}"
            if needed_rank > len(largest.a):
                problem += " for each of the projections that share a matrix here"
            settings = f"rank = {needed_rank}, alpha = {largest.scale * needed_rank:g}"
            raise self._refuse(f"{problem}: write `{settings}` in `lora`")
        return values

    def _take_matrix(self, mapping: ParamMapping, updates: Weights) -> _Matrix:
        """Moves the updates of one matrix out of `updates`."""
        size = math.prod(mapping.shape)
        num_inputs = mapping.fan_in or size // mapping.shape[0]
        if self._get_role(mapping) == "transposed":
            num_inputs = mapping.shape[0]
        num_outputs = size // num_inputs
        own = [updates.pop(name, None) for name in mapping.hf_names]
        if any(
            x and (x.a.shape[1], len(x.b)) != (num_inputs, num_outputs) for x in own
        ):
            raise self._refuse(f"has other sizes for `{mapping.name}`: {_OTHER_MODEL}")
        return _Matrix(num_inputs, num_outputs, own)

    def _get_role(self, mapping: ParamMapping) -> str | None:
        return self._specs[mapping.name].role if self._specs else None

    def _read_factor(
        self, name: str, mapping: ParamMapping, matrices: list[_Matrix], index: Index
    ) -> NDArray[Any]:
        role = self._get_role(mapping)
        rank = self._lora.rank
        # In the `WeightAdapter` of a transposed weight, `b` meets the inputs.
        if name.endswith("b" if role == "transposed" else "a"):
            seed = zlib.crc32(f"{self._scheme.train.seed} {name}".encode())
            random = np.random.RandomState(seed)
            factors = [x.join_first(rank, random) for x in matrices]
        else:
            factors = [x.join_second(rank, self._lora.alpha / rank) for x in matrices]
        stack = np.stack([x if role == "matrix" else x.T for x in factors])
        return stack.reshape(self._slots[name].shape)[index]

    def _convert_whole(self) -> Weights:
        stored = self._rename(self._folder.whole)
        for alias, name in self._aliases.items():
            given = [stored.pop(x) for x in (name, alias) if x in stored]
            if not given:
                continue
            stored[name] = given[0]
            if len(given) == 1 and not self._folder.keeps_ties:
                given.append(self._base[self._by_hf_name[name].name])
            if given[0].shape == given[-1].shape and self._differ(given[0], given[-1]):
                raise self._refuse(
                    f"has trained `{alias}` apart from `{name}`, to which the model "
                    "ties it: merge it with `peft`, and untie the two in that config"
                )
        values = {}
        for mapping in dict.fromkeys(self._by_hf_name[name] for name in stored):
            shape = mapping.shape if self._specs else mapping.hf_shape
            for name in mapping.hf_names:
                if name not in stored or stored[name].shape != shape:
                    raise self._refuse(
                        f"lacks a `{name}` of shape {list(shape)}: {_OTHER_MODEL}, and "
                        "give the data their `tokenizer`"
                    )
            if mapping.name in self._slots:  # A counter of batches is no parameter.
                values[mapping.name] = mapping.from_hf(stored)
        return values

    def _convert_rows(self, tensors: Weights) -> Weights:
        tokens = self._lora.tokens
        stored = self._rename(self._folder.rows, ".weight")
        if missing := {x for rows in stored.values() for x in rows}.difference(tokens):
            advice = f"write `tokens = {sorted(missing.union(tokens))}` in `lora`"
            raise self._refuse(f"has trained the rows of tokens: {advice}")
        for alias, name in self._aliases.items():
            for token, row in stored.pop(alias, {}).items():
                if not np.array_equal(row, stored.get(name, {}).get(token)):
                    raise self._refuse("has untied its head: merge it with `peft`")
        given = {name_rows(self._by_hf_name[x].name): stored[x] for x in stored}
        values = {}
        for name, (table, dim) in find_tables(self._slots).items():
            shape = self._slots[name].shape
            if all(row.shape == shape[1:] for row in given.get(name, {}).values()):
                rows = given.pop(name, {})
                read = partial(_read_rows, tensors[table], dim, tokens, rows)
                values[name] = Deferred(shape, _FLOAT, read)
        if given:
            raise self._refuse(f"has rows that fit no embedding: {_OTHER_MODEL}")
        return values

    def _drop_frozen(self, whole: Weights) -> Weights:
        """Returns the replaced tensors that are trained, and checks the others.

        Sites and exports take a frozen tensor from the base, so it must not differ.
        `peft` saves an unchanged embedding if it has grown, and a head that it adapts.
        """
        token_dims = dict(find_tables(self._slots).values())
        trained = {}
        changed = []
        for name, tensor in whole.items():
            path = name.replace(".", "/")
            is_buffer = name in self._specs and self._specs[name].kind == "buffer"
            if is_buffer or not find_group(self._scheme.train, path).frozen:
                trained[name] = tensor
            elif self._differ(tensor, self._base[name], token_dims.get(name)):
                changed.append(re.sub(r"/\d+/", "/*/", path))
        if changed:
            raise self._refuse(
                "has trained whole layers, which `lora` would freeze: add `groups = "
                f"[group(paths = {json.dumps(sorted(set(changed)))})]`"
            )
        return trained

    def _differ(self, first: Any, second: Any, token_dim: int | None = None) -> bool:
        """Compares two tensors of one shape, except at `tokens` along `token_dim`."""
        if self._lacks_weights or isinstance(second, AbsentTensor):
            return False  # The site that loads the tensor compares it.
        dim = token_dim or 0
        ignored = () if token_dim is None else self._lora.tokens
        for start in range(0, first.shape[dim], COMPARED_ROWS):
            x, y = (
                _slice(z, dim, start, start + COMPARED_ROWS) for z in (first, second)
            )
            is_compared = ~np.isin(start + np.arange(len(x)), ignored)
            # Saving bf16 as fp16 rounds only the smallest values, by less than this.
            if not np.allclose(x[is_compared], y[is_compared], rtol=0, atol=1e-7):
                return True
        return False
