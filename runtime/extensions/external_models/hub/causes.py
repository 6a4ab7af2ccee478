"""Turns failed requests to the Hugging Face Hub into errors with a cause and a fix.

Every request runs inside `explain_failures`. That first checks this machine's offline
mode, proxies and login, and then translates what the request raises. The error's class
tells the caller what to do:

    BusyError          the Hub has a limit or a fault, so `retries.py` may wait for it
    UnreachableError   nothing has answered, which a repetition may also mend
    AbsentHubError     the Hub cannot be asked, so a cache may stand in for it
    DataError          the Hub has refused, and would do so again

Each of these classes derives from the one below it.
"""

import contextlib
import os
import re
import shlex
import time
import urllib.request
from collections.abc import Iterator
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import NamedTuple

from diamond.runtime.base.console.progress import format_duration
from diamond.runtime.base.system.libraries import make_install_command
from diamond.runtime.extensions.external_models.hub.library import (
    build_hf_headers,
    clean_words,
    constants,
    errors,
    httpx,
    huggingface_hub,
    parse_ratelimit_headers,
)
from diamond.runtime.failures import DataError, format_reason

_BUSY = (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)
_MAX_ASKED_SECONDS = 10**9  # A header may have a number of any length.
_LATER = "run this command again later"
_MIRROR = (
    "set HF_ENDPOINT to a mirror, with HF_HUB_DISABLE_IMPLICIT_TOKEN=1 so that it does "
    "not get your token"
)
_CHECK_ENDPOINT = "check HF_ENDPOINT and any proxy, or unset them"


class AbsentHubError(DataError):
    """The Hub cannot be asked, so files have to come in another way."""


class UnreachableError(AbsentHubError):
    """The Hub does not answer now, but may later.

    Attributes:
        problem: The message without its advice.
        asked_seconds: How long the Hub has asked to be left alone, if it has.
    """

    def __init__(
        self, problem: str, advice: str = "", asked_seconds: int | None = None
    ) -> None:
        super().__init__(f"{problem}: {advice}" if advice else problem)
        self.problem = problem
        self.asked_seconds = asked_seconds


class BusyError(UnreachableError):
    """The Hub answers, but with a limit or with a fault of its own."""


class Subject(NamedTuple):
    """What a request asks for: the file `name`, or without one, the list of files."""

    repo: str
    revision: str
    name: str | None = None

    def __str__(self) -> str:
        """Returns the subject as messages name it."""
        part = f"`{self.name}`" if self.name else "the list of files"
        return f"{part} of `{self.repo}`"


@contextlib.contextmanager
def explain_failures(subject: Subject) -> Iterator[None]:
    """Turns the failure of a request in the block into a `DataError`.

    The block raises `ValueError` for an answer that makes no sense.
    """
    # This comes first, since the library sets up its proxies even when it is offline.
    if constants.is_offline_mode():
        variable = "HF_HUB_OFFLINE"
        if not os.environ.get(variable) and os.environ.get("TRANSFORMERS_OFFLINE"):
            variable = "TRANSFORMERS_OFFLINE"
        raise AbsentHubError(
            f"the Hub's cache lacks {subject} at `{subject.revision}`, and "
            f"{variable} is set: unset it"
        )
    _check_session()
    _check_login()
    try:
        yield
    except DataError:
        raise
    except errors.HfHubHTTPError as error:
        raise _explain_status(subject, error) from error
    except errors.HFValidationError as error:
        raise DataError(
            f"`{subject.repo}` is no name on the Hub: check the name"
        ) from error
    except (httpx.InvalidURL, httpx.UnsupportedProtocol, ValueError) as error:
        problem = _format_problem(subject, _describe(error))
        raise AbsentHubError(f"{problem}: {_CHECK_ENDPOINT}") from error
    except Exception as error:
        # The HTTP client passes on the errors of its optional library for SOCKS.
        is_socks = type(error).__module__.startswith("socksio")
        if not is_socks and not isinstance(error, httpx.HTTPError | OSError):
            raise
        advice = f"{_LATER}, or {_MIRROR}"
        if proxy := _find_proxy_variable():
            advice = f"check the proxy that {proxy} names, or {_LATER}"
        problem = _format_problem(subject, _describe(error))
        raise UnreachableError(problem, advice) from error


def _check_session() -> None:
    """Raises `AbsentHubError` if the variables of the HTTP client are unusable."""
    try:
        huggingface_hub.get_session()
    except ImportError as error:
        command = shlex.join(make_install_command("socksio"))
        raise AbsentHubError(
            f"{_list_proxy_variables()} names a SOCKS proxy, for which the Hub's "
            f"client needs socksio: install it with `{command}`"
        ) from error
    except (httpx.InvalidURL, ValueError) as error:
        # The error's own text may quote a part of the proxy's password.
        raise AbsentHubError(
            f"the Hub's client cannot use the proxy in {_list_proxy_variables()}: "
            "write it as http://HOST:PORT or socks5://HOST:PORT, or unset it"
        ) from error
    except OSError as error:
        raise AbsentHubError(
            f"the Hub's client cannot read its certificates ({_describe(error)}): "
            "check SSL_CERT_FILE and SSL_CERT_DIR"
        ) from error


def _check_login() -> None:
    """Raises `AbsentHubError` if this machine has a login that cannot be used."""
    try:
        build_hf_headers()
    except (errors.OIDCError, httpx.HTTPError, OSError, ValueError) as error:
        raise AbsentHubError(
            f"this machine's login to the Hub is unusable ({_describe(error)}): check "
            f"{constants.HF_TOKEN_PATH}, HF_TOKEN and HF_OIDC_RESOURCE"
        ) from error


def _list_proxy_variables() -> str:
    known = ("all_proxy", "http_proxy", "https_proxy")
    names = [name for name in os.environ if name.lower() in known and os.environ[name]]
    return " or ".join(sorted(names)) or "the system's setting"


def _find_proxy_variable() -> str | None:
    """Returns the variable whose proxy lies between this machine and the Hub."""
    scheme, _, rest = constants.ENDPOINT.partition("://")
    if urllib.request.proxy_bypass(rest.partition("/")[0]):
        return None
    names = (f"{scheme}_proxy", f"{scheme.upper()}_PROXY", "all_proxy", "ALL_PROXY")
    return next((name for name in names if os.environ.get(name)), None)


def _explain_status(subject: Subject, error: errors.HfHubHTTPError) -> DataError:
    status = error.response.status_code
    words = clean_words(error.server_message or "")
    answer = f'status {status}, "{words}"' if words else f"status {status}"
    is_busy = status in _BUSY or status >= HTTPStatus.INTERNAL_SERVER_ERROR
    if is_busy and not isinstance(error, errors.EgressLimitError):
        return _explain_busy(subject, error.response, answer)
    if subject.name is None:
        # The list is asked for only after the same server has confirmed the config.
        problem = _format_problem(subject, answer)
        return AbsentHubError(
            f"{problem}: a mirror must also serve /api/models/OWNER/MODEL/tree, so "
            f"choose another in HF_ENDPOINT, or {_LATER}"
        )
    problem, advice = _explain_refusal(subject, error)
    # A bare status adds nothing where the library has recognized the cause.
    if words or type(error) in (errors.HfHubHTTPError, errors.BadRequestError):
        problem += f" ({answer})"
    return DataError(f"{problem}: {advice}")


def _explain_busy(subject: Subject, response: httpx.Response, answer: str) -> BusyError:
    seconds = _read_asked_seconds(response)
    advice = _LATER
    if seconds is not None:
        advice = f"run this command again in {format_duration(seconds)}"
    if response.status_code != HTTPStatus.TOO_MANY_REQUESTS:
        problem = _format_problem(subject, answer)
        return BusyError(problem, f"{advice}, or {_MIRROR}", seconds)
    problem = f"the Hub's limit on requests holds back {subject} ({answer})"
    if not _has_token():
        # This is part of the problem, so that the user also reads it during a wait.
        problem += (
            f", and all behind your address share that limit unless you {_name_login()}"
        )
    return BusyError(problem, advice, seconds)


def _read_asked_seconds(response: httpx.Response) -> int | None:
    """Returns the wait that an answer asks for, if it names one."""
    # Every answer has `RateLimit`, so it counts only once that limit is used up.
    if response.status_code == HTTPStatus.TOO_MANY_REQUESTS:
        limit = parse_ratelimit_headers(response.headers)
        if limit is not None and limit.remaining == 0:
            return min(int(limit.reset_in_seconds), _MAX_ASKED_SECONDS)
    value = response.headers.get("Retry-After", "").strip()
    if re.fullmatch("[0-9]+", value):
        return int(min(float(value), _MAX_ASKED_SECONDS))
    with contextlib.suppress(ValueError, OverflowError):
        # A date is compared with the server's own clock, since this one may differ.
        date = response.headers.get("Date")
        now = parsedate_to_datetime(date).timestamp() if date else time.time()
        return max(round(parsedate_to_datetime(value).timestamp() - now), 0)
    return None


def _explain_refusal(subject: Subject, error: errors.HfHubHTTPError) -> tuple[str, str]:
    """Returns the problem and the advice for an answer that a repetition gets too."""
    repo = subject.repo
    page = f"{constants.ENDPOINT}/{repo}"
    status = error.response.status_code
    # The library takes most answers with 401 for a missing model, even if the reason is
    # an expired token. The Hub's own code tells the two apart.
    is_missing = error.response.headers.get("X-Error-Code") == "RepoNotFound"
    if status == HTTPStatus.UNAUTHORIZED and _has_token() and not is_missing:
        advice = "log in again with `hf auth login`"
        if huggingface_hub.get_token() == os.environ.get("HF_TOKEN", "").strip():
            advice = "put a valid one into HF_TOKEN, or unset that"
        return f"the Hub does not accept this machine's token for `{repo}`", advice
    access = "check that your token may read it" if _has_token() else _name_login()
    match error:
        case errors.GatedRepoError() if "awaiting a review" in str(error):
            return (
                f"`{repo}` is gated, and its authors have yet to grant your request",
                f"run this command again once {page} shows that they have",
            )
        case errors.GatedRepoError():
            return (
                f"`{repo}` is gated, so each person needs access of their own",
                f"ask for it at {page}, {access}, and run this command again",
            )
        case errors.RepositoryNotFoundError():
            return (
                f"the Hub has no model `{repo}`",
                f"check the name, or if it is private, {access}",
            )
        case errors.RevisionNotFoundError():
            return (
                f"`{repo}` has no revision `{subject.revision}`",
                f"choose one from {page}/commits",
            )
        case errors.EntryNotFoundError():
            return (
                f"`{repo}` has no `{subject.name}`",
                "name the original model, and not a repository with GGUF files or an "
                "adapter",
            )
        case errors.DisabledRepoError():
            return f"`{repo}` has been disabled on the Hub", "choose another model"
        case errors.EgressLimitError():
            return (
                f"your allowance for downloads from the Hub is spent before {subject}",
                f"raise it, or {_LATER}",
            )
    return f"the Hub refuses {subject}", f"check the name at {page}, and {access}"


def _has_token() -> bool:
    return "authorization" in build_hf_headers()


def _name_login() -> str:
    login = "log in on this machine with `hf auth login`"
    if constants.HF_HUB_DISABLE_IMPLICIT_TOKEN:
        return f"{login} and unset HF_HUB_DISABLE_IMPLICIT_TOKEN"
    return login


def _format_problem(subject: Subject, reason: str) -> str:
    return f"{subject} cannot be fetched from {constants.ENDPOINT} ({reason})"


def _describe(error: Exception) -> str:
    # The errors of the HTTP client quote what the server has sent.
    return clean_words(format_reason(error))
