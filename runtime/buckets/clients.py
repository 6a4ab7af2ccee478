"""Makes obstore's clients from the variables and files that each cloud's tools read.

No error here or in `bucket.py` repeats a library's text, which has the endpoint and may
have the ID of a key.
"""

import os
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from diamond.runtime.failures import SetupError
from diamond.runtime.system.extras import format_extra_command

# obstore repeats a request after 5xx, 408, 429 and a failed connection, with jitter.
RETRIES = {
    "max_retries": 10,
    "backoff": {"max_backoff": timedelta(seconds=3)},
    "retry_timeout": timedelta(seconds=90),
}


def connect(protocol: str, bucket: str, timeout_seconds: int) -> Any:
    """Returns a client for a bucket, without contacting it.

    Raises:
        SetupError: If a library or the credentials are missing or malformed.
    """
    options = {"timeout": timedelta(seconds=timeout_seconds)}
    make_client, settings = _SERVICES[protocol]
    try:
        return make_client(bucket, options)
    except ImportError:
        raise SetupError(
            f"`{protocol}://` needs obstore and botocore: install them with "
            f"`{format_extra_command('buckets')}`"
        ) from None
    except SetupError:
        raise
    except Exception as error:  # Neither library has one class for these.
        raise SetupError(
            f"the settings for `{protocol}://` cannot be used "
            f"({type(error).__name__}): check {settings}"
        ) from None


def _connect_to_s3(bucket: str, options: dict[str, Any]) -> Any:
    # obstore by itself reads no profile, and ignores `AWS_EC2_METADATA_DISABLED`.
    import botocore.session
    from obstore.store import S3Store

    session = botocore.session.Session()
    is_public = os.environ.get("AWS_SKIP_SIGNATURE", "").lower() in ("true", "1")
    credentials = None if is_public else session.get_credentials()
    if credentials is None and not is_public:
        raise SetupError(
            f"there are no credentials for s3://{bucket}: set AWS_ACCESS_KEY_ID and "
            "AWS_SECRET_ACCESS_KEY, or AWS_PROFILE, or for a public bucket "
            "AWS_SKIP_SIGNATURE=true"
        )

    def read_credentials() -> Any:
        assert credentials is not None  # Unsigned requests ask for none.
        keys = credentials.get_frozen_credentials()
        return {
            "access_key_id": keys.access_key,
            "secret_access_key": keys.secret_key,
            "token": keys.token,
            # botocore renews temporary keys ten minutes before they expire.
            "expires_at": datetime.now(UTC) + timedelta(minutes=9),
        }

    if credentials is not None:
        read_credentials()  # A role or a login may fail only now.
    region = os.environ.get("AWS_REGION") or session.get_config_variable("region")
    # Given keys, this client looks for none. It only resolves the endpoint.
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
    return S3Store(
        bucket,
        region=place.region_name,
        endpoint=place.endpoint_url.rstrip("/"),
        skip_signature=is_public,
        credential_provider=read_credentials,
        client_options=options,
        retry_config=RETRIES,
    )


def _connect_to_gcs(bucket: str, options: dict[str, Any]) -> Any:
    from obstore.store import GCSStore

    if os.environ.get("GOOGLE_BASE_URL", "").startswith("http:"):
        options["allow_http"] = True
    return GCSStore(bucket, client_options=options, retry_config=RETRIES)


_SERVICES = {
    "s3": (_connect_to_s3, "the AWS_ variables, the profile in ~/.aws and its login"),
    "gs": (_connect_to_gcs, "GOOGLE_APPLICATION_CREDENTIALS and the file it names"),
}
