"""Gets a site the files of a pretrained or imported model that it needs and lacks.

The small files and any graph come from the coordinator. Weights come only once the
site's user has agreed. They come from the Hub if the scheme names the model there, and
otherwise from the coordinator if the model is imported. If neither has them, the
comparison of the base names them, so that the user can download them.
"""

import os
from collections.abc import Collection, Iterable
from pathlib import Path

from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.external_models.imported import get_folder
from diamond.dsl.vocabulary.external_models.names import HubModel
from diamond.dsl.vocabulary.queries.base_model import find_hub_model, get_adapter_folder
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.extensions.external_models.hub.listing import is_confirmed
from diamond.runtime.extensions.external_models.imported.folder import check_pinned
from diamond.runtime.extensions.external_models.pretrained import fetching, peft_folder
from diamond.runtime.extensions.external_models.pretrained.shards import (
    Shards,
    describe_files,
    open_download,
)
from diamond.runtime.extensions.policy.limits import DataLimits
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.base_model.digests import FILES
from diamond.runtime.federation.base_model.model_transfer import (
    ADAPTERS_FOLDER,
    Fetcher,
    has_model,
    may_create,
    parse_entries,
)
from diamond.runtime.federation.base_model.small_files import (
    choose_missing,
    list_small_files,
)
from diamond.runtime.federation.messages.protocol import require
from diamond.runtime.federation.site.state import SiteState


def obtain_graph(state: SiteState, link: Link, scheme: Scheme) -> Fetcher:
    """Fetches any imported model without its download, once the user has agreed.

    Returns:
        The argument for `obtain_weights` on this connection.
    """
    root = state.options.root
    listing = state.dialog.listing
    folder = get_folder(scheme.model)
    policies = tuple(state.meter.policies.values())
    require(bool(folder) == bool(listing), "the use of other files as the model")
    check_pinned(listing, policies)
    path = root / (folder or "")
    fetcher = Fetcher(
        link=link,
        folder=path,
        listing=listing,
        site=state.identity.site,
        note=state.progress.note,
    )
    # The second pass compares files that have got there during the transfer.
    while folder and not has_model(root, folder, listing):
        _check_policies(state, scheme, (path / name for name in listing))
        state.dialog.agree_to_fetch(scheme, path, policies)
        fetcher.fetch_model()
    return fetcher


def obtain_small_files(state: SiteState, fetcher: Fetcher, scheme: Scheme) -> None:
    """Fetches what planning needs of `pretrained`, and removes damaged files.

    The user has not agreed to anything yet, so this does not contact the Hub.
    """
    root = state.options.root
    note = state.progress.note
    name = scheme.train.pretrained
    # A listing that a coordinator has sent is no reason to touch the user's files.
    is_trusted = not name or is_confirmed(root / name)
    if is_trusted and (folder := fetching.open_hub_folder(scheme, root, note)):
        folder.remove_damaged(folder.list_small_files())
    if name and (missing := choose_missing(state.offer.small_files, root, name)):
        _check_policies(state, scheme, (root / name / file for file in missing))
        note("fetching the model's config and tokenizer from the coordinator")
        fetcher.fetch_folder(root / name, missing)
    if is_trusted:
        fetching.remove_damaged_weights(scheme, root, note)


def obtain_adapters(state: SiteState, fetcher: Fetcher, scheme: Scheme) -> None:
    """Fetches any `start` of `lora` with the user's consent, or compares the site's."""
    if (name := get_adapter_folder(scheme)) is None:
        return
    root = state.options.root
    path = root / name
    limits = peft_folder.MAX_FILE_BYTES
    listing = parse_entries(state.offer.adapters, lambda file: limits.get(file, -1))
    require(listing.keys() == limits.keys(), "the use of other files as adapters")
    _check_policies(state, scheme, (path / file for file in listing))
    if not os.path.lexists(path):
        if not may_create(root, name):
            raise SetupError(
                f"{path} is hidden or leads outside: ask for another `start`"
            )
        size = format_bytes(sum(size for size, _ in listing.values()))
        state.dialog.confirm_fetch(
            {path},
            f"the run starts from adapters of {size}, to be fetched from the "
            f"coordinator into {str(path)!r}\n  the run is planned with them, so any "
            "question about it comes afterwards",
        )
        fetcher.fetch_folder(path, listing, source=ADAPTERS_FOLDER)
    is_complete = all((path / file).is_file() for file in listing)
    if not is_complete or peft_folder.list_peft_files(root, name) != listing:
        raise SetupError(
            f"{path} differs from the adapters that the run starts from: move that "
            "folder away, and join again to get the coordinator's"
        )


def check_with_hub(state: SiteState, scheme: Scheme, unread: Collection[str]) -> None:
    """Has the Hub confirm the coordinator's small files, and this site's access.

    This comes right after consent, while the user is still there to log in.
    """
    root = state.options.root
    note = state.progress.note
    if not (folder := fetching.open_hub_folder(scheme, root, note)):
        return
    received = list_small_files(scheme, root)
    fetching.fetch_base(scheme, root, note, needs_weights=False)
    if unequal := received.items() ^ list_small_files(scheme, root).items():
        name, _ = min(unequal)
        raise SetupError(
            f"the coordinator's `{name}` is not that of {folder.model.label} on the "
            f"Hub: ask its user to delete the folder `{folder.model}`, and serve again"
        )
    folder.check_access(Shards(scheme, root).list_files(unread))


def is_fetched_whole(scheme: Scheme, root: Path) -> bool:
    """Returns whether even a stage needs all weights from the Hub, for their shapes."""
    return bool(find_hub_model(scheme)) and not Shards(scheme, root).by_parameter


def obtain_weights(
    state: SiteState, fetcher: Fetcher, scheme: Scheme, unread: Collection[str] = ()
) -> None:
    """Fetches the missing files of all but the `unread` parameters, if it can."""
    if model := find_hub_model(scheme):
        _fetch_from_hub(state, scheme, model, unread)
    else:
        _fetch_from_coordinator(state, fetcher, scheme, unread)


def _fetch_from_hub(
    state: SiteState, scheme: Scheme, model: HubModel, unread: Collection[str]
) -> None:
    root = state.options.root
    note = state.progress.note
    question = f"this site lacks {model.label}, to be fetched from the Hugging Face Hub"
    if not (folder := fetching.open_hub_folder(scheme, root, note)):
        # The coordinator has sent no list of the files, so their size is unknown.
        if name := scheme.train.pretrained:
            state.dialog.confirm_fetch({root / name}, question)
            fetching.fetch_base(scheme, root, note)
        return
    if unread:
        names = Shards(scheme, root).list_files(unread)
    else:
        names = [*folder.list_small_files(), *fetching.list_needed(scheme, folder)]
    missing = {path for name in names if not (path := folder.path / name).exists()}
    _check_policies(state, scheme, missing)
    # A stage's consent to the run has named its download. A whole replica cannot plan
    # the run without the weights, and so is asked twice.
    if missing and not unread:
        size = format_bytes(folder.count_download(names))
        state.dialog.confirm_fetch(missing, f"{question}: {size} to download")
        check_with_hub(state, scheme, unread)
    verb = "fetching" if missing else "checking"
    with state.progress.show_activity(f"{verb} the weights"):
        folder.fetch(names)


def _check_policies(state: SiteState, scheme: Scheme, paths: Iterable[Path]) -> None:
    policies = tuple(state.meter.policies.values())
    DataLimits(scheme, state.options.root, policies).check_files(paths)


def _fetch_from_coordinator(
    state: SiteState, fetcher: Fetcher, scheme: Scheme, unread: Collection[str]
) -> None:
    if not (download := open_download(scheme, state.options.root)):
        return
    layout = download.layout
    path = download.path
    offered = (state.offer.base or {}).get(FILES, {})
    missing = {name for name in layout.files if not os.path.lexists(path / name)}
    wanted = missing.intersection(layout.list_files(layout.tensors.keys() - unread))
    # A user who has to download a file anyway should learn that without any wait.
    if wanted.difference(offered):
        return
    if wanted:
        # A site with the whole model can export it, which takes the other files too.
        wanted = wanted if unread else missing.intersection(offered)
        _check_policies(state, scheme, (path / name for name in wanted))
        state.dialog.confirm_fetch(
            {path / name for name in wanted},
            f"this site lacks {describe_files(wanted, download)}, to be fetched from "
            f"the coordinator into {str(path)!r}\n  you may instead download or copy "
            "these files there yourself, and join again",
        )
    fetcher.fetch_download({name: layout.files[name] for name in sorted(wanted)})
