"""Makes sure that a site has the coordinator's pretrained model, the *base*.

Each machine has a copy of its own. The coordinator puts what the sites have trained on
its frozen weights, and exports that with its own tokenizer and chat template. A site
with another copy would thus train another model than is exported. So the coordinator
offers digests of its copy, and each site compares those of what it reads before it
compiles. *Settings* are all that the base has beside its weights. They are compared by
their meaning, so that the layout of a JSON file does not matter.

The coordinator of a pipeline may lack files of weights, and offers digests of the rest.
`coordinator/stages/base_pins.py` then compares the sites with each other.
"""

import contextlib
import hashlib
import json
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from diamond.compiler.step.state import State
from diamond.dsl.vocabulary import Chats, Scheme, Text, Transformer
from diamond.dsl.vocabulary.external_models.hugging_face import (
    CONFIG,
    parse_settings,
    read_config,
)
from diamond.dsl.vocabulary.queries.base_model import find_hub_model
from diamond.runtime.assembly.pretrained import has_base
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.base.storage.untrusted_json import parse_json
from diamond.runtime.base.system.notes import NoteFn
from diamond.runtime.base.weights.safetensors import READ_ERRORS
from diamond.runtime.core.data.open import explain_missing_library
from diamond.runtime.extensions.external_models.pretrained.digests import (
    BLAKE3,
    BaseWeights,
    UnequalBaseError,
)
from diamond.runtime.extensions.external_models.pretrained.fetching import (
    fetch_base,
    remove_damaged_weights,
)
from diamond.runtime.extensions.external_models.pretrained.pins import (
    match_pin,
    pin_or_refuse,
    read_pin,
    write_pin,
)
from diamond.runtime.extensions.external_models.pretrained.shards import (
    Shards,
    open_download,
)
from diamond.runtime.extensions.external_models.pretrained.start import TOKENIZER
from diamond.runtime.failures import SetupError, as_data_error

WEIGHTS = "weights"
SETTINGS = "settings"
FILES = "files"  # Sites may fetch these files of an imported model's download.
HASHES = "hashes"  # This names the hash function of `WEIGHTS`, unless that is BLAKE3.
# This has the digests by name under each of the first three keys.
BaseDigests = dict[str, dict[str, str]]


def prepare_base(scheme: Scheme, root: Path, note: NoteFn, *, is_cut: bool) -> None:
    """Fetches what the coordinator needs of a base on the Hub.

    If the model `is_cut` into stages, that is no weights, unless only they tell the
    parameters' shapes.
    """
    if find_hub_model(scheme):
        fetch_base(scheme, root, note, needs_weights=False)
        remove_damaged_weights(scheme, root, note)
        if not (is_cut and Shards(scheme, root).by_parameter):
            fetch_base(scheme, root, note)


def offer_base(
    scheme: Scheme,
    root: Path,
    run_dir: Path,
    resumed: Path | None,
    note: NoteFn,
    *,
    may_lack: bool = False,
) -> BaseDigests | None:
    """Returns the digests of the coordinator's base, if the scheme has one.

    It also pins the weights. `pin_or_refuse` explains that, `resumed` and the error.
    With `may_lack`, the parameters whose files are missing are left out.
    """
    offered = {}
    if has_base(scheme, root):
        absent = Shards(scheme, root).list_absent() if may_lack else ()
        weights = BaseWeights(scheme, root, note, absent)
        # Even a run that starts anew keeps its hash function, since its sites keep
        # their digests. `pin_or_refuse` reports a damaged pin if the run needs it.
        pin = {}
        with contextlib.suppress(SetupError):
            pin = read_pin(resumed or run_dir)
        weights = match_pin(weights, pin)
        pin_or_refuse(weights, run_dir, resumed)
        offered[WEIGHTS] = weights.digests
        # A coordinator without weights offers no digest that would show the function.
        if weights.hash_name != BLAKE3:
            offered[HASHES] = {WEIGHTS: weights.hash_name}
            # Nor would an empty pin at the next start. Until the first checkpoint,
            # these digests bind nobody, and the sites' reports replace them.
            if not (resumed or weights.digests):
                write_pin(run_dir, {name: pin[name] for name in absent if name in pin})
    # Sites get the weights of a model on the Hub from there, and spare this uplink.
    if not find_hub_model(scheme) and (download := open_download(scheme, root, note)):
        listed = download.layout.files
        present = sorted(listed.keys() - download.list_missing(listed))
        # A site should not wait hours for a damaged file. Besides, a file may be a link
        # to anywhere on this machine, and only its digest shows that it is the model's.
        download.verify(present)
        offered[FILES] = {name: listed[name][1] for name in present}
    if settings := list(_iter_settings(scheme, root, has_data=True)):
        offered[SETTINGS] = {name: digest for name, _, digest in settings}
    return offered or None


def is_same_base(old: BaseDigests | None, new: BaseDigests | None) -> bool:
    """Returns whether two offers differ only in which weights the coordinator has."""
    old = old or {}
    new = new or {}
    known = old.get(WEIGHTS, {})
    return all(old.get(key) == new.get(key) for key in (SETTINGS, HASHES)) and all(
        known.get(name, digest) == digest
        for name, digest in new.get(WEIGHTS, {}).items()
    )


@dataclass(frozen=True)
class BaseCopy:
    """A machine's copy of the base. Its checks raise `UnequalBaseError`.

    Attributes:
        scheme: The served scheme.
        root: The directory that the scheme's paths are relative to.
        run: The machine's run directory.
        offered: The result of `offer_base` at the coordinator.
        note: Is told the progress of reading large files.
    """

    scheme: Scheme
    root: Path
    run: RunDirectory
    offered: Mapping[str, Mapping[str, str]] | None
    note: NoteFn

    def check_settings(self, *, has_data: bool = True) -> None:
        """Compares the architecture and, with `has_data`, how text becomes tokens."""
        expected = (self.offered or {}).get(SETTINGS, {})
        for name, place, digest in _iter_settings(self.scheme, self.root, has_data):
            # A coordinator may lack the tokenizer of `data text`, and is then sent it.
            if digest != expected.get(name, digest):
                raise _refuse(f"the {name} in {place} differs")

    def check_weights(
        self,
        unread: Collection[str] = (),
        *,
        may_lack: bool = False,
        has_trained: bool = False,
        may_defer: bool = False,
    ) -> dict[str, str] | None:
        """Compares and pins any pretrained parameters, and returns their digests.

        Args:
            unread: The parameters to leave out, since only other stages hold them.
            may_lack: Whether to leave out those whose files are missing, too.
            has_trained: Whether the pin holds even if this machine has no checkpoint.
            may_defer: Whether to return None if large files would have to be read that
                are about to be loaded. The caller must then use `load_and_check`.
        """
        if not has_base(self.scheme, self.root):
            return None
        if may_lack:
            unread = {*unread, *Shards(self.scheme, self.root).list_absent()}
        weights = self._open_weights(unread)
        # A stage with a checkpoint loads that, and not these files.
        if may_defer and not self.run.list_saved_steps() and weights.list_unhashed():
            # This finds most wrong downloads while the user is still there.
            self._compare_with_offer(weights.select_samples())
            return None
        return self._compare(weights, has_trained=has_trained)

    def load_and_check(
        self, load: Callable[[], State], unread: Collection[str]
    ) -> tuple[State, dict[str, str] | None]:
        """Returns the results of `load` and `check_weights`, with one pass for both."""
        if not has_base(self.scheme, self.root):
            return load(), None
        weights = self._open_weights(unread)
        with weights.hash_while_loading():
            state = load()
        return state, self._compare(weights, has_trained=False)

    def _open_weights(self, unread: Collection[str]) -> BaseWeights:
        hash_name = (self.offered or {}).get(HASHES, {}).get(WEIGHTS, BLAKE3)
        return BaseWeights(
            self.scheme, self.root, self.note, unread, hash_name=hash_name
        )

    def _compare_with_offer(self, weights: BaseWeights) -> None:
        if difference := weights.find_difference((self.offered or {}).get(WEIGHTS, {})):
            raise _refuse(difference)

    def _compare(self, weights: BaseWeights, *, has_trained: bool) -> dict[str, str]:
        self._compare_with_offer(weights)
        # All machines may have replaced their copies since this one's checkpoint.
        resumed = self.run.path if has_trained or self.run.list_saved_steps() else None
        pin_or_refuse(weights, self.run.path, resumed)
        return weights.digests

    def digest_spare_weights(self, unread: Collection[str]) -> dict[str, str]:
        """Returns the digests of the other stages' parameters that this copy has too.

        They are all that can expose a stage with the weights of a sibling model, unless
        the coordinator has those, or the model lists the digests of its files.
        """
        if not self.scheme.train.pretrained or find_hub_model(self.scheme):
            return {}
        shards = Shards(self.scheme, self.root)
        known = (self.offered or {}).get(WEIGHTS, {})
        names = set(shards.by_parameter)
        spare = names.intersection(unread).difference(shards.list_absent(), known)
        if not spare:
            return {}
        return self._open_weights(unread=names - spare).digests

    def check(self) -> None:
        """Compares the whole base."""
        self.check_settings()
        self.check_weights()

    def recheck(self, may_lack: bool) -> None:
        """Compares the coordinator's base once training has ended."""
        self.check_settings()
        # The final model of a pipeline takes nothing from shards that it may lack.
        if not (may_lack and Shards(self.scheme, self.root).by_parameter):
            self.check_weights(has_trained=True)


def _refuse(difference: str) -> UnequalBaseError:
    return UnequalBaseError(
        f"{difference} from the pretrained model that the coordinator has offered: "
        "give all machines the same files, and run this command again"
    )


class _Setting(NamedTuple):
    """A part of a model's settings, with the file that the user can find it in."""

    name: str
    place: str
    digest: str


def _iter_settings(scheme: Scheme, root: Path, has_data: bool) -> Iterator[_Setting]:
    """Yields each setting that a machine reads."""
    base = scheme.train.pretrained
    data = scheme.data if has_data else None
    folder = root / (base or "")
    with as_data_error(f"the model's files in {folder} cannot be read", READ_ERRORS):
        if (
            base
            and isinstance(scheme.model, Transformer)
            and (folder / CONFIG).exists()
        ):
            settings = parse_settings(read_config(folder))
            yield _Setting("architecture", str(folder / CONFIG), _digest(settings))
        if isinstance(data, Chats):
            yield from _iter_chat_settings(scheme, data, root)
        elif base and isinstance(data, Text) and data.tokenizer:
            path = root / data.tokenizer
            if path.is_relative_to(folder) and path.is_file():
                yield _Setting(
                    "tokenizer", str(path), _digest_tokenizer(path, path.read_bytes())
                )


def _iter_chat_settings(scheme: Scheme, data: Chats, root: Path) -> Iterator[_Setting]:
    with explain_missing_library("chats", "Jinja, tokenizers and pyarrow"):
        from diamond.runtime.extensions.external_models.chats import template
        from diamond.runtime.extensions.external_models.chats.dataset import (
            read_model_files,
        )

    base = scheme.train.pretrained
    files = read_model_files(data, root, scheme.model, base)
    folder = root / (base or "")

    def locate(*names: str) -> str:
        return " or ".join(str(folder / name) for name in names if name in files)

    path = root / data.tokenizer if data.tokenizer else folder / TOKENIZER
    yield _Setting("tokenizer", str(path), _digest_tokenizer(path, files[TOKENIZER]))
    sources, tokens = template.read_settings(files)
    in_settings = locate(*template.SETTINGS) or str(folder)
    place = (
        data.template or locate(template.TEMPLATE, template.FOR_TOOLS) or in_settings
    )
    # A checkout on Windows changes the line ends, which Jinja reads alike.
    sources = [str(source).replace("\r\n", "\n") for source in sources]
    yield _Setting("chat template", place, _digest(sources))
    yield _Setting("choice of special tokens", in_settings, _digest(tokens))


def _digest_tokenizer(path: Path, content: bytes) -> str:
    with as_data_error(f"{path} is corrupt", (ValueError,)):
        return _digest(parse_json(content))


def _digest(value: Any) -> str:
    text = json.dumps(value, sort_keys=True, default=repr)
    return hashlib.sha256(text.encode()).hexdigest()
