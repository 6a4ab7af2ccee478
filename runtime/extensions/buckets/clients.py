"""Connects to S3 or Google Cloud Storage, with the settings of that cloud's own tools.

The clients are those of the library obstore. For S3, botocore finds the credentials,
the region and the endpoint, as Amazon's tools would. No error here quotes a library's
message, because that would reveal the endpoint and perhaps the ID of an access key.
"""

import contextlib
import email.utils
import http.client
import os
import re
import ssl
import time
import urllib.parse
import urllib.request
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from diamond.runtime.base.system.extras import format_extra_command
from diamond.runtime.extensions.buckets.errors import NO_LOGIN_SERVICE
from diamond.runtime.failures import SetupError, UnavailableError

# A cloud machine gets its credentials from a metadata service, which may take this long
# to answer. botocore by itself would wait only one second.
METADATA_SECONDS = 5
# These are botocore's errors for a login service that is unreachable or overloaded.
_LOGIN_OUTAGE = re.compile(
    r"^(\w+Connection|ConnectionClosed|\w+Timeout)Error|\((Throttling|IDPCommunication)"
    r"|HTTPStatusCode': (5|429)|attempting to retrieve container|200 response (5|429)"
)
# obstore repeats a request after 5xx, 408, 429 and a failed connection, with jitter.
RETRIES = {
    "max_retries": 10,
    "backoff": {"max_backoff": timedelta(seconds=3)},
    "retry_timeout": timedelta(seconds=90),
}


def connect(
    protocol: str, bucket: str, timeout_seconds: int, retries: bool = True
) -> Any:
    """Returns a client for a bucket, without contacting it.

    `retries` says whether the client repeats a failed request by itself.

    Raises:
        SetupError: If a library or the credentials are missing or malformed.
        UnavailableError: If the service that gives out credentials does not answer.
    """
    options = {"timeout": timedelta(seconds=timeout_seconds)}
    make_client, settings = _SERVICES[protocol]
    try:
        return make_client(bucket, options, RETRIES if retries else {"max_retries": 0})
    except ImportError:
        raise SetupError(
            f"`{protocol}://` needs obstore and botocore: install them with "
            f"`{format_extra_command('buckets')}`"
        ) from None
    except SetupError:
        raise
    # Neither obstore nor botocore has a common class for errors in the settings.
    except Exception as error:
        _raise_if_login_is_away(error)
        raise SetupError(
            f"the settings for `{protocol}://` cannot be used "
            f"({type(error).__name__}): check {settings}"
        ) from None


def get_endpoint(client: Any) -> str:
    """Returns the address to which a client sends its requests."""
    google = os.environ.get("GOOGLE_BASE_URL", "https://storage.googleapis.com")
    return str(client.config.get("endpoint", google))


def read_clock(client: Any, timeout_seconds: int) -> float:
    """Returns the store's time, from the `Date` header of one of its answers.

    obstore hides that header, so a separate request is made. It needs no credentials,
    since a refusal has the header too. Without an answer, the result is this host's
    time. The time only decides whether a run is shown as alive, as by
    `diamondc status`, so a wrong one harms no run.
    """
    with contextlib.suppress(OSError, ValueError, http.client.HTTPException):
        context = ssl.create_default_context()
        if bundle := client.client_options.get("root_certificate"):
            context.load_verify_locations(cadata=bundle.decode("ascii", "ignore"))
        # This opener neither follows a redirect nor raises for a refusal.
        opener = urllib.request.OpenerDirector()
        opener.add_handler(urllib.request.ProxyHandler())
        opener.add_handler(urllib.request.HTTPHandler())
        opener.add_handler(urllib.request.HTTPSHandler(context=context))
        request = urllib.request.Request(get_endpoint(client), method="HEAD")
        with opener.open(request, timeout=timeout_seconds) as response:
            return email.utils.parsedate_to_datetime(
                response.headers["Date"]
            ).timestamp()
    return time.time()


def _raise_if_login_is_away(error: Exception) -> None:
    text = f"{type(error).__name__} {error} {getattr(error, 'response', '')}"
    if _LOGIN_OUTAGE.search(text):
        raise UnavailableError(f"{NO_LOGIN_SERVICE}: try again later") from None


def _ask_host_for_role(session: Any) -> Any:
    """Asks the host's metadata service again, and returns its credentials or None.

    A machine in Amazon's cloud gets credentials from that service if it has been given
    an IAM role, a set of permissions. botocore reports no credentials both if there is
    no role and if the service is slow. This function tells the two apart. A missing
    role gives None. A slow service raises `UnavailableError`, which tells a scheduler
    that restarting the run may help.
    """
    import botocore.session
    import botocore.utils

    if os.environ.get("AWS_EC2_METADATA_DISABLED", "").lower() == "true":
        return None
    names = ("ec2_metadata_service_endpoint", "ec2_metadata_service_endpoint_mode")
    config = {name: session.get_config_variable(name) for name in names}
    url = botocore.utils.IMDSFetcher(config=config).get_base_url()
    connection = http.client.HTTPConnection(
        urllib.parse.urlsplit(url).netloc, timeout=1
    )
    # Most hosts outside a cloud have no such service, so it counts as present only if
    # its address is configured or it accepts a connection.
    is_there = bool(config[names[0]])
    with contextlib.closing(connection), contextlib.suppress(OSError):
        connection.connect()
        is_there = True
        connection.sock.settimeout(METADATA_SECONDS)
        connection.request("GET", "/latest/meta-data/iam/security-credentials/")
        if (status := connection.getresponse().status) < 500 and status != 429:
            patient = botocore.session.Session()
            patient.set_config_variable("metadata_service_timeout", METADATA_SECONDS)
            patient.set_config_variable("metadata_service_num_attempts", 2)
            # The status 200 means that the host has a role. If there are still no
            # credentials, the service is failing, which is reported below.
            if (credentials := patient.get_credentials()) or status != 200:
                return credentials
    if is_there:
        raise UnavailableError(f"{NO_LOGIN_SERVICE}: try again later")
    return None


def _connect_to_s3(bucket: str, options: dict[str, Any], retries: Any) -> Any:
    # botocore finds the credentials, because obstore by itself reads no profile in
    # `~/.aws`, and ignores `AWS_EC2_METADATA_DISABLED`.
    import botocore.session
    from obstore.store import S3Store

    session = botocore.session.Session()
    is_public, credentials = _is_set("AWS_SKIP_SIGNATURE"), None
    if not is_public:
        credentials = session.get_credentials() or _ask_host_for_role(session)
    if credentials is None and not is_public:
        raise SetupError(
            f"there are no credentials for s3://{bucket}: set AWS_ACCESS_KEY_ID and "
            "AWS_SECRET_ACCESS_KEY, or AWS_PROFILE, or for a public bucket "
            "AWS_SKIP_SIGNATURE=true"
        )

    def read_credentials() -> Any:
        assert credentials is not None  # Unsigned requests ask for none.
        try:
            keys = credentials.get_frozen_credentials()
        except Exception as error:
            _raise_if_login_is_away(error)
            raise
        return {
            "access_key_id": keys.access_key,
            "secret_access_key": keys.secret_key,
            "token": keys.token,
            # botocore renews temporary keys ten minutes before they expire, so the keys
            # that it returns are valid for at least nine more minutes. obstore calls
            # this function again after that time.
            "expires_at": datetime.now(UTC) + timedelta(minutes=9),
        }

    if credentials is not None:
        # Some credentials are fetched only on first use, so a failed login is found
        # here.
        read_credentials()
    region = os.environ.get("AWS_REGION") or session.get_config_variable("region")
    # This botocore client only resolves the endpoint. Its empty keys keep it from
    # searching for credentials again.
    try:
        place = session.create_client(
            "s3", region or "us-east-1", aws_access_key_id="", aws_secret_access_key=""
        ).meta
    except ValueError:
        raise SetupError(
            "the endpoint or the region is malformed: AWS_ENDPOINT_URL starts with "
            "https:// or http://, and AWS_REGION is a name such as us-east-1"
        ) from None
    if bundle := session.get_config_variable("ca_bundle"):
        options["root_certificate"] = Path(bundle).read_bytes()
    options["allow_http"] = place.endpoint_url.startswith("http:")
    url = urllib.parse.urlsplit(place.endpoint_url.rstrip("/"))
    style = (place.config.s3 or {}).get("addressing_style")
    is_virtual = style == "virtual" or _is_set("AWS_VIRTUAL_HOSTED_STYLE_REQUEST")
    # Some stores need the bucket's name as part of the hostname. obstore does not add
    # it there, so it is added here.
    if is_virtual and not url.netloc.startswith(f"{bucket}."):
        url = url._replace(netloc=f"{bucket}.{url.netloc}")
    return S3Store(
        bucket,
        region=place.region_name,
        endpoint=url.geturl(),
        virtual_hosted_style_request=is_virtual,
        skip_signature=is_public,
        credential_provider=read_credentials,
        client_options=options,
        retry_config=retries,
    )


def _is_set(variable: str) -> bool:
    """Returns whether obstore would read an environment variable as true."""
    return os.environ.get(variable, "").lower() in ("1", "true", "on", "yes", "y")


def _connect_to_gcs(bucket: str, options: dict[str, Any], retries: Any) -> Any:
    from obstore.store import GCSStore

    if os.environ.get("GOOGLE_BASE_URL", "").startswith("http:"):
        options["allow_http"] = True
    return GCSStore(bucket, client_options=options, retry_config=retries)


_SERVICES = {
    "s3": (_connect_to_s3, "the AWS_ variables, the profile in ~/.aws and its login"),
    "gs": (_connect_to_gcs, "GOOGLE_APPLICATION_CREDENTIALS and the file it names"),
}
