"""Makes all requests to the Hub. Each has a timeout, and fails with a `DataError`.

`huggingface_hub` supplies the address, the login and any proxy, so its variables apply,
such as `HF_ENDPOINT` and `HF_TOKEN`. The token goes only to that address and to the
Hub's own, wherever a redirect or the link to a further page leads.
"""

import contextlib
from collections.abc import Iterator, Mapping
from functools import partial
from http import HTTPStatus
from time import monotonic
from typing import NamedTuple

from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.vocabulary.external_models.hugging_face import CONFIG
from diamond.dsl.vocabulary.external_models.names import (
    HubModel,
    is_hub_name,
    parse_hub_model,
)
from diamond.runtime.base.storage.untrusted_json import (
    check_count,
    check_type,
    parse_json,
)
from diamond.runtime.base.system.notes import NoteFn, as_warning
from diamond.runtime.extensions.external_models.hub import records, retries
from diamond.runtime.extensions.external_models.hub.causes import (
    AbsentHubError,
    Subject,
    explain_failures,
)
from diamond.runtime.extensions.external_models.hub.library import (
    build_hf_headers,
    clean_words,
    constants,
    errors,
    fix_hf_endpoint_in_url,
    hf_raise_for_status,
    httpx,
    huggingface_hub,
)
from diamond.runtime.extensions.external_models.hub.listing import HubFile
from diamond.runtime.failures import DataError

# The library refuses a request for over 50 GB, so a file is asked for in ranges.
RANGE_BYTES = 2**33
# The Hub lists 1,000 files on a page, which take a few hundred kilobytes.
MAX_PAGES = 100
MAX_PAGE_BYTES = 2**22
# A mirror may redirect to these, and a gated model needs the token there too.
HUB_URLS = ("https://huggingface.co", "https://hf.co")
_MAX_ERROR_BYTES = 2**14
_MAX_REDIRECTS = 20


class _Page(NamedTuple):
    files: dict[str, HubFile]
    next_url: httpx.URL | None


def resolve_model(name: str, note: NoteFn) -> HubModel:
    """Returns the present commit of `OWNER/MODEL` or `OWNER/MODEL@REVISION`.

    If the Hub does not say, the result is the commit that its cache has for that name.

    Raises:
        DataError: If the Hub does not hand out such a model, or neither knows it.
    """
    if model := parse_hub_model(name):
        return model
    if not is_hub_name(name):
        raise DataError(f"{name!a} is no name on the Hub: write OWNER/MODEL")
    repo, _, revision = name.partition("@")
    revision = revision or constants.DEFAULT_REVISION
    cached = records.recall_commit(repo, revision)
    patience = retries.ONE_TRY if cached else retries.USUAL
    try:
        model = _obtain_commit(repo, revision, patience, note)
    except DataError as error:
        gone = (errors.RevisionNotFoundError, errors.EntryNotFoundError)
        if cached is None or isinstance(error.__cause__, gone):
            raise
        if not isinstance(error, AbsentHubError):
            note(as_warning(str(error)))
        note(as_warning(f"without the Hub, its cache supplies {cached.label}"))
        return cached
    records.record_commit(model, revision)
    return model


def record_if_main(model: HubModel, note: NoteFn) -> None:
    """Lets other programs find a download offline by its name, if it is at `main`."""
    main = constants.DEFAULT_REVISION
    if records.recall_commit(model.repo, main) != model:
        with contextlib.suppress(DataError):  # Diamond itself does not need this.
            if _obtain_commit(model.repo, main, retries.ONE_TRY, note) == model:
                records.record_commit(model, main)


def check_access(model: HubModel, note: NoteFn) -> None:
    """Raises `DataError` if the Hub answers, and denies this machine a model."""
    with contextlib.suppress(AbsentHubError):  # A download deals with that itself.
        _obtain_commit(model.repo, model.commit, retries.ONE_TRY, note)


def _obtain_commit(
    repo: str, revision: str, patience: retries.Patience, note: NoteFn
) -> HubModel:
    return retries.retry(partial(_ask_for_commit, repo, revision), patience, note)


def _ask_for_commit(repo: str, revision: str, timeout: float) -> HubModel:
    with explain_failures(Subject(repo, revision, CONFIG)):
        url = huggingface_hub.hf_hub_url(repo, CONFIG, revision=revision)
        found = huggingface_hub.get_hf_file_metadata(url, timeout=timeout)
        if model := parse_hub_model(f"{repo}@{found.commit_hash}"):
            return model
        raise ValueError("its answer names no commit")


def list_files(
    model: HubModel, patience: retries.Patience, note: NoteFn
) -> dict[str, HubFile]:
    """Returns all files of a model, or raises `DataError`.

    The library's `list_repo_tree` makes the same requests, but has no timeout, follows
    any number of pages, and does not check what they hold.
    """
    subject = Subject(model.repo, model.commit)
    with explain_failures(subject):
        path = f"api/models/{model.repo}/tree/{model.commit}"
        url = httpx.URL(f"{constants.ENDPOINT}/{path}?recursive=true&expand=false")
    # Anyone may list a gated model, so only this request stops at its gate.
    _obtain_commit(model.repo, model.commit, patience, note)
    found = {}
    for _ in range(MAX_PAGES):
        page = retries.retry(partial(_fetch_page, subject, url), patience, note)
        found.update(page.files)
        if page.next_url is None:
            return found
        url = page.next_url
    raise AbsentHubError(
        f"{subject} has more than {MAX_PAGES} pages at {constants.ENDPOINT}: check any "
        "mirror in HF_ENDPOINT, or download the model to a folder and name that"
    )


def _fetch_page(subject: Subject, url: httpx.URL, timeout: float) -> _Page:
    with explain_failures(subject):
        with _get(url, {}, timeout) as response:
            files = _parse_page(_read_body(response, MAX_PAGE_BYTES))
        if not (link := response.links.get("next", {}).get("url")):
            return _Page(files, next_url=None)
        # A mirror may pass on the Hub's own link.
        return _Page(files, response.url.join(fix_hf_endpoint_in_url(link, None)))


def _parse_page(body: bytes) -> dict[str, HubFile]:
    try:
        return {
            check_type(str, entry["path"]): HubFile(
                size=check_count(entry["size"]),
                digest=check_type(str, (entry.get("lfs") or entry)["oid"]),
            )
            for entry in check_type(list, parse_json(body))
            if entry["type"] == "file"
        }
    except KeyError as error:
        raise ValueError(f"it is malformed: an entry lacks {error}") from error
    except (ValueError, TypeError) as error:
        raise ValueError(f"it is malformed: {error}") from error


def iter_bytes(model: HubModel, name: str, start: int, size: int) -> Iterator[bytes]:
    """Yields some more of a file of `size` bytes, from `start` on.

    Raises:
        DataError: If the request fails, or brings nothing.
    """
    stop = min(start + RANGE_BYTES, size)
    wanted = {"Range": f"bytes={start}-{stop - 1}", "Accept-Encoding": "identity"}
    with (
        explain_failures(Subject(model.repo, model.commit, name)),
        _get(
            huggingface_hub.hf_hub_url(model.repo, name, revision=model.commit),
            headers=wanted,
            timeout=constants.HF_HUB_DOWNLOAD_TIMEOUT,
        ) as response,
    ):
        # A mirror may ignore the range, and send the whole file.
        position = start if response.status_code == HTTPStatus.PARTIAL_CONTENT else 0
        for chunk in response.iter_bytes():
            if part := chunk[max(start - position, 0) : size - position]:
                yield part
            position += len(chunk)
            if position >= size:
                return
        if position <= start:
            raise ConnectionError("it ends early")


@contextlib.contextmanager
def _get(
    url: httpx.URL | str, headers: Mapping[str, str], timeout: float
) -> Iterator[httpx.Response]:
    """Yields an answer whose body is unread, or raises the library's error for it."""
    trusted = {_get_origin(each) for each in (constants.ENDPOINT, *HUB_URLS)}
    for _ in range(_MAX_REDIRECTS):
        usual = build_hf_headers(token=None if _get_origin(url) in trusted else False)
        with huggingface_hub.get_session().stream(
            "GET",
            url,
            headers={**usual, **headers},
            timeout=timeout,
            follow_redirects=False,
        ) as answer:
            hf_raise_for_status(_bound_error(answer) if answer.is_error else answer)
            if answer.next_request is None:
                yield answer
                return
            url = answer.next_request.url
    raise httpx.TooManyRedirects("it is redirected without end")


def _get_origin(url: httpx.URL | str) -> tuple[str, str, int | None]:
    parsed = httpx.URL(url)
    return parsed.scheme, parsed.host, parsed.port


def _bound_error(response: httpx.Response) -> httpx.Response:
    """Returns an error's answer with no more than the reason as its body.

    The library would read a body of any length, and fails on JSON that is no object.
    """
    reason = None
    with contextlib.suppress(httpx.HTTPError, OSError, ValueError, TypeError, KeyError):
        if "X-Error-Message" not in response.headers:
            body = _read_body(response, _MAX_ERROR_BYTES)
            reason = clean_words(check_type(str, parse_json(body)["error"]))
    headers = response.headers.copy()
    headers.pop("Content-Encoding", None)
    return httpx.Response(
        response.status_code,
        headers=headers,
        json={"error": reason},
        request=response.request,
    )


def _read_body(response: httpx.Response, max_bytes: int) -> bytes:
    # The request's timeout begins anew with each byte that arrives.
    deadline = monotonic() + retries.MAX_ANSWER_SECONDS
    body = bytearray()
    for chunk in response.iter_bytes():
        body += chunk
        if len(body) > max_bytes:
            raise ValueError(f"its answer is longer than {format_bytes(max_bytes)}")
        if monotonic() > deadline:
            raise TimeoutError("it arrives too slowly")
    return bytes(body)
