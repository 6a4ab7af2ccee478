"""Maps the tensors of a published checkpoint to those of the imported graph.

An imported folder keeps the files of its download unchanged. But the graph has the
names and the shapes of the loaded PyTorch model, and `transformers` renames, stacks,
joins, cuts and transposes tensors as it loads them. The folder's *layout*, in
`layout.json`, has a *recipe* of these steps for each tensor of the graph. Training
follows the recipes forwards, and an export follows them backwards.

The *published* names and shapes are those of `read_weights`, so a quantized matrix
counts as one tensor. The file is not trusted.
"""

import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from diamond.dsl.vocabulary.external_models.imported import LAYOUT_FILE
from diamond.runtime.base.storage.untrusted_json import from_json, parse_json
from diamond.runtime.base.weights.lazy import (
    Deferred,
    Index,
    LazyJoin,
    LazyStack,
    Weights,
    defer,
)
from diamond.runtime.base.weights.quantized import take_view
from diamond.runtime.extensions.external_models.file_names import FILE_NAME
from diamond.runtime.extensions.external_models.imported.folder import (
    Listing,
    read_file,
)
from diamond.runtime.failures import as_data_error

_PARSE_ERRORS = (LookupError, TypeError, ValueError, AttributeError, OverflowError)


class Part(NamedTuple):
    """One published tensor, or a stack of them. The order of the fields is stored.

    Attributes:
        names: The published names. Only a stack has several, one for each expert.
        shape: The shape of each of these tensors.
        is_stacked: Whether they are stacked along a new first dim.
        cut: The dim, the start and the stop of the range that is taken, if not all is.
        swap: The two dims that then change places, if any do.
    """

    names: tuple[str, ...]
    shape: tuple[int, ...]
    is_stacked: bool = False
    cut: tuple[int, ...] = ()
    swap: tuple[int, ...] = ()

    def view(self, array: Any) -> Any:
        """Cuts and transposes one of the published tensors, without copying it."""
        if self.cut:
            array = array[(slice(None),) * self.cut[0] + (slice(*self.cut[1:]),)]
        return array.swapaxes(*self.swap) if self.swap else array

    def make_blank(self) -> Any:
        """Returns an array in the shape of the finished part, which takes no memory."""
        one = self.view(np.broadcast_to(False, self.shape))
        return np.broadcast_to(one, (len(self.names),) * self.is_stacked + one.shape)


class Recipe(NamedTuple):
    """How one tensor of the graph is made. The order of the fields is stored.

    Attributes:
        parts: What is joined, such as the gates and the up-projections of all experts.
        dim: The dim along which several parts are joined.
        files: The files of the download that hold them. There are none if the folder's
            `model.safetensors` has the tensor, so that only an export needs the recipe.
    """

    parts: tuple[Part, ...]
    dim: int = 0
    files: tuple[str, ...] = ()

    @property
    def names(self) -> list[str]:
        """The names of all the published tensors."""
        return [name for part in self.parts for name in part.names]

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the graph's tensor."""
        return tuple(_join([x.make_blank() for x in self.parts], self.dim).shape)

    def fits(self, stored: Weights) -> bool:
        """Returns whether `stored` has all the published tensors, in their shapes."""
        shapes = ((name, x.shape) for x in self.parts for name in x.names)
        return all(k in stored and stored[k].shape == shape for k, shape in shapes)

    def build(self, stored: Weights, wrap: Callable[[Any], Any] = lambda x: x) -> Any:
        """Returns the lazy tensor, with `wrap` applied to each published one."""
        parts = []
        for part in self.parts:
            views = [wrap(take_view(stored[name], part.view)) for name in part.names]
            parts.append(LazyStack(views, 0) if part.is_stacked else views[0])
        return _join(parts, self.dim)


class Layout(NamedTuple):
    """The contents of `layout.json`, whose keys are the names of these fields.

    Attributes:
        files: The size and the SHA-256 of each file of the download.
        tensors: The recipe of each tensor of the graph that has one.
        config: The keys of the download's config that decoding its weights needs.
        copies: For each published tensor that repeats another, such as a tied output
            layer, the name of that other.
        unused: The other published tensors that no recipe reads, such as those of an
            image encoder.
        replaced: Those of `unused` whose place a tensor of `model.safetensors` has
            taken, such as an output layer of another size.
        computed: The tensors of the graph whose conversion no recipe can express. The
            import has computed them into `model.safetensors`.
    """

    files: Mapping[str, tuple[int, str]] = {}
    tensors: Mapping[str, Recipe] = {}
    config: Mapping[str, Any] = {}
    copies: Mapping[str, str] = {}
    unused: Sequence[str] = ()
    replaced: Sequence[str] = ()
    computed: Sequence[str] = ()

    def list_files(self, names: Iterable[str]) -> list[str]:
        """Returns the files of the download that some tensors of the graph need."""
        recipes = (self.tensors[name] for name in names if name in self.tensors)
        return sorted({file for recipe in recipes for file in recipe.files})

    def assemble(self, stored: Weights) -> Weights:
        """Returns the graph's tensors that these published ones give, still unread."""
        return {k: x.build(stored) for k, x in self.tensors.items() if x.fits(stored)}

    def rename(self, stored: Weights, own: Iterable[str] = ()) -> Weights:
        """Gives other weights of this model the graph's names, unless they have them.

        What the import has left unused is dropped, unless it is among the graph's `own`
        names. Unknown tensors stay, so that the caller can report them.
        """
        made = self.assemble(stored)
        spent = {*self.copies, *self.unused}.difference(own)
        spent.update(*(self.tensors[name].names for name in made))
        return {k: x for k, x in stored.items() if k not in spent} | made

    def split(self, tensors: Mapping[str, Any]) -> dict[str, Deferred]:
        """Inverts `assemble`, and leaves out the tensors that have no recipe.

        Tensors that were cut from the same published one must be passed together.
        """
        cuts: dict[str, dict[tuple[int, ...], Deferred]] = {}
        for name in sorted(tensors.keys() & self.tensors.keys()):
            recipe = self.tensors[name]
            tensor = defer(tensors[name])  # A stack then works out its type only once.
            corner = np.zeros(len(tensor.shape), int)
            for part in recipe.parts:
                shape = Part((), part.shape, cut=part.cut).make_blank().shape
                for row, key in enumerate(part.names):
                    read = partial(_read_back, tensor, part, shape, corner.copy(), row)
                    deferred = Deferred(shape, tensor.dtype, read)
                    cuts.setdefault(key, {})[part.cut or (0,)] = deferred
                if len(recipe.parts) > 1:
                    corner[recipe.dim] += part.make_blank().shape[recipe.dim]
        whole = {
            key: defer(_join([by_cut[x] for x in sorted(by_cut)], min(by_cut)[0]))
            for key, by_cut in cuts.items()
        }
        return whole | {k: whole[x] for k, x in self.copies.items() if x in whole}


def _join(tensors: list[Any], dim: int) -> Any:
    return tensors[0] if len(tensors) == 1 else LazyJoin(tensors, dim)


def _read_back(
    tensor: Any, part: Part, shape: Any, corner: Any, row: int, index: Index
) -> Any:
    """Reads a region of a published tensor from the graph's tensor.

    Args:
        tensor: The graph's tensor.
        part: The part of its recipe that has the published one.
        shape: The shape of the published tensor, or of the range that the part takes.
        corner: Where the part begins in each dim of `tensor`.
        row: The position of the published tensor in the part's stack.
        index: A slice for each dim of `shape`.
    """
    spans = [x.indices(size) for x, size in zip(index, shape, strict=True)]
    if part.swap:
        first, second = part.swap
        spans[first], spans[second] = spans[second], spans[first]
    pairs = zip([(row, row + 1, 1)] * part.is_stacked + spans, corner, strict=True)
    values = tensor[tuple(slice(a + at, b + at, step) for (a, b, step), at in pairs)]
    return part._replace(cut=()).view(values[0] if part.is_stacked else values)


def read_layout(folder: Path) -> Layout:
    """Reads a folder's layout, which is empty if it has none, or raises `DataError`."""
    if not os.path.lexists(folder / LAYOUT_FILE):
        return Layout()
    data = read_file(folder, LAYOUT_FILE)
    with as_data_error(f"{folder / LAYOUT_FILE} is malformed", _PARSE_ERRORS):
        fields = map(parse_json(data).__getitem__, Layout._fields)
        layout: Layout = from_json([*fields], Layout)
        for name, (size, digest) in layout.files.items():
            is_digest = re.fullmatch("[0-9a-f]{64}", digest)
            if not (FILE_NAME.fullmatch(name) and 0 <= size <= 2**40 and is_digest):
                raise ValueError(f"it cannot list the file {name!a:.60}")
        for name, recipe in layout.tensors.items():
            _check_recipe(name, recipe, layout.files)
        return layout


def _check_recipe(name: str, recipe: Recipe, known: Listing) -> None:
    for names, shape, is_stacked, cut, _ in recipe.parts:
        has_names = len(names) == 1 or (names and is_stacked)
        if not has_names or (cut and not 0 <= cut[0] < len(shape)) or cut[3:]:
            raise ValueError(f"{name!a:.200} has an invalid part")
    # Working out the shape raises an error for parts that do not fit each other.
    has_dim = 0 <= recipe.dim < max(len(recipe.shape), 1)
    if not has_dim or {*recipe.files} - known.keys():
        raise ValueError(f"{name!a:.200} has an invalid dim or file")
