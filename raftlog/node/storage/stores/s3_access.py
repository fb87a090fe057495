"""Chooses the endpoint and the credentials of a bucket.

The environment variables AWS_… are used only if `archive.s3.credentials` asks for them.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from ipaddress import ip_address
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from raftlog.base.config.archive import ArchiveSettings
from raftlog.base.config.archive_url import check_endpoint
from raftlog.base.errors import ConfigError, file_error

_KEYS: Final = "archive.s3.access.key.id and archive.s3.secret.access.key"
# With these options obstore finds the role of a pod or a container. Without them, and without keys,
# it asks the cloud's metadata address.
_OF_ROLES: Final = (
    "web_identity_token_file",
    "role_arn",
    "role_session_name",
    "container_credentials_relative_uri",
    "container_credentials_full_uri",
    "container_authorization_token_file",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Access:
    """Where the server of a bucket is, and how to authenticate to it."""

    endpoint: str
    region: str
    has_bucket_in_host: bool = False  # Otherwise the path of each request names it.
    authorities: bytes | None = field(repr=False)  # The CA certificates, as PEM.
    # As options of obstore. They include keys unless `instance` was chosen.
    credentials: Mapping[str, str] = field(repr=False)


def access_of(settings: ArchiveSettings, environ: Mapping[str, str]) -> Access:
    """Return the endpoint and credentials that the settings select. Raises ConfigError."""
    keys = settings.archive_s3_access_key_id, settings.archive_s3_secret_access_key
    source = settings.archive_s3_credentials or ("keys" if any(keys) else None)
    if source is None:
        raise ConfigError(
            f"the bucket needs credentials: set {_KEYS}, "
            "or set archive.s3.credentials to environment, instance or anonymous"
        )
    if source != "keys" and any(keys):
        raise ConfigError(f"archive.s3.credentials is {source}, so {_KEYS} must not be set")
    endpoint = settings.archive_s3_endpoint
    region = settings.archive_s3_region
    if source == "keys":
        credentials = _checked(_KEYS, *keys)
    elif source == "environment":
        found = map(
            environ.get, ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN")
        )
        credentials = _checked("the variables AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY", *found)
        region = region or environ.get("AWS_REGION") or environ.get("AWS_DEFAULT_REGION")
        for name in ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"):
            if not endpoint:
                endpoint = environ.get(name)
                if endpoint:
                    check_endpoint(endpoint, name=name)
    elif source == "instance":
        credentials = {
            f"aws_{name}": text
            for name in _OF_ROLES
            if (text := environ.get(f"AWS_{name.upper()}"))
        }
    else:
        # Anonymous access. These keys are never sent: they keep obstore from searching for others.
        credentials = {
            "skip_signature": "true",
            "access_key_id": "unused",
            "secret_access_key": "unused",
        }

    region = region or "us-east-1"
    if not re.fullmatch("[A-Za-z0-9_-]+", region):
        raise ConfigError(
            "the region of the bucket must be a name such as eu-central-1: set archive.s3.region"
        )
    endpoint = endpoint or f"https://s3.{region}.amazonaws.com"
    if settings.archive_s3_bucket_in_host and _has_ip_address(endpoint):
        raise ConfigError(
            "archive.s3.bucket.in.host needs an endpoint with a name, not an IP address"
        )
    return Access(
        endpoint=endpoint.rstrip("/"),
        region=region,
        has_bucket_in_host=settings.archive_s3_bucket_in_host,
        authorities=_read(settings.archive_s3_ca_location),
        credentials=credentials,
    )


def _has_ip_address(endpoint: str) -> bool:
    try:
        ip_address(urlsplit(endpoint).hostname or "")
    except ValueError:
        return False
    return True


def _checked(
    names: str, key_id: str | None, secret: str | None, token: str | None = None
) -> dict[str, str]:
    if not key_id or not secret:
        raise ConfigError(f"the bucket needs both {names}")
    if not re.fullmatch("[ -~]+", key_id + secret + (token or "")):
        raise ConfigError(f"the credentials in {names} must be printable ASCII")
    credentials = {"access_key_id": key_id, "secret_access_key": secret}
    if token:
        credentials["session_token"] = token
    return credentials


def _read(path: str | None) -> bytes | None:
    try:
        return None if path is None else Path(path).read_bytes()
    except OSError as error:
        raise file_error(f"archive.s3.ca.location: can't read {path}", error) from None
