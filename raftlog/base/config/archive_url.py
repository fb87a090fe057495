"""Parses the addresses of the archive.

An error message never repeats an address, because it may contain a password.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple
from urllib.parse import unquote

from raftlog.base.errors import ConfigError
from raftlog.base.system.files import absolute_path

# A scheme has at least two letters, because a single letter is a Windows drive.
_SCHEME: Final = re.compile(r"([A-Za-z][A-Za-z0-9+.-]+):(//)?")
_ABSOLUTE: Final = re.compile(r"/|\\\\|[A-Za-z]:[/\\]")
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f]")
_BUCKET: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,254}")
_FOLDER: Final = re.compile(r"(?!\.\.?$)[A-Za-z0-9._=-]+")
_ENDPOINT: Final = re.compile(
    r"https?://(?:[A-Za-z0-9][\w.-]*|\[[0-9A-Fa-f:.]+\])"
    r"(?::(?P<port>[0-9]{1,5}))?(?:/[\w./-]*)?",
    re.ASCII,
)
_FORMS: Final = "an absolute directory or s3://BUCKET/PREFIX"
_NO_SECRETS: Final = (
    "must have no user, password or query: "
    "give the keys as archive.s3.access.key.id and archive.s3.secret.access.key"
)


class Bucket(NamedTuple):
    """An S3 bucket, and the prefix of the archive's keys in it."""

    name: str
    prefix: str  # It has no `/` at either end, and may be empty.

    def __str__(self) -> str:
        return f"s3://{self.name}/{self.prefix}".removesuffix("/")


def parse_url(text: str) -> Bucket | str:
    """Return the bucket or the absolute directory that a value of archive.url names.

    Raises ConfigError.
    """
    scheme = _SCHEME.match(text)
    if scheme is None:
        return _directory(text)
    name, slashes = scheme.groups()
    kind = name.lower()
    rest = text[scheme.end() :]
    if not slashes:
        raise ConfigError(f"archive.url must be {_FORMS}")
    if kind not in ("s3", "file"):
        raise ConfigError(
            f"archive.url must be {_FORMS}, not {kind}://. For another store with the API of S3, "
            "also set archive.s3.endpoint"
        )
    host, _, path = rest.partition("/")
    # The path of a directory may contain `@`. Anywhere else, it marks a user or a password.
    has_user = "@" in (rest if kind == "s3" else host)
    if has_user or re.search("[?#]", rest):
        raise ConfigError(f"archive.url {_NO_SECRETS}")
    return _file_url_directory(host, path) if kind == "file" else _bucket(host, path)


def _file_url_directory(host: str, path: str) -> str:
    if host not in ("", "localhost") or not path:
        raise ConfigError(
            "archive.url must have three slashes before a directory, as in file:///mnt/archive"
        )
    has_drive = re.match("[A-Za-z]:/", path)
    try:
        return _directory(unquote(path if has_drive else f"/{path}", errors="strict"))
    except UnicodeDecodeError:
        raise ConfigError("the %-escapes in archive.url must be UTF-8") from None


def _bucket(host: str, path: str) -> Bucket:
    prefix = path.removesuffix("/")
    if not _BUCKET.fullmatch(host):
        raise ConfigError(
            "archive.url must have the name of a bucket after s3://. "
            "The server belongs in archive.s3.endpoint"
        )
    if prefix and not all(_FOLDER.fullmatch(folder) for folder in prefix.split("/")):
        raise ConfigError(
            "the prefix in archive.url must be names of letters, digits and . _ = -, "
            "with one / between them"
        )
    return Bucket(host, prefix)


def _directory(path: str) -> str:
    if not _ABSOLUTE.match(path) or _CONTROL.search(path):
        raise ConfigError(
            f"archive.url must be {_FORMS}. In a .properties file, "
            "write / or \\\\ for each backslash"
        )
    if path.rstrip("/\\")[-1:].isspace():
        raise ConfigError(
            "the directory of the archive must not end with a space, because a setting loses that"
        )
    return path


def absolute_url(text: str) -> str:
    """Return the value of archive.url for what a user has typed, which may be a relative directory.

    Raises ConfigError.
    """
    is_relative = text and not _SCHEME.match(text) and not _ABSOLUTE.match(text)
    return str(parse_url(absolute_path(text) if is_relative else text))


def check_endpoint(text: str, *, name: str = "archive.s3.endpoint") -> None:
    """Raise ConfigError unless the text is the HTTP or HTTPS address of a server."""
    if re.search("[@?#]", text):
        raise ConfigError(f"{name} {_NO_SECRETS}")
    found = _ENDPOINT.fullmatch(text)
    if found is None or not 0 < int(found["port"] or 1) < 2**16:
        raise ConfigError(f"{name} must be https://HOST[:PORT] or http://HOST[:PORT]")
