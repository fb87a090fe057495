"""PURE: a request without its body."""

from __future__ import annotations

import re
from collections.abc import Generator, Mapping
from typing import Final
from urllib.parse import parse_qsl

# Work that yields about once a millisecond, so that other requests can run. It returns a T.
type Steps[T] = Generator[None, None, T]

STEP_BYTES: Final = 256 * 1024  # One step unpacks, decodes or hashes this much.
LINES_TYPE: Final = re.compile(r"application/(x-)?(ndjson|jsonl|json-?lines)")


class Request:
    """The names of `headers` are in lower case, and their values are decoded as Latin-1.

    `subpath` is the path after the topic. Tracking libraries append one to their address.
    """

    def __init__(
        self,
        method: str,
        topic: str,
        headers: Mapping[str, str],
        query: Mapping[str, str],
        subpath: str = "",
    ) -> None:
        self.method = method
        self.topic = topic
        self.headers = headers
        self.query = query
        self.subpath = subpath
        self.is_proven = False  # True once its token or its signature has matched.
        self.media_type = headers.get("content-type", "").partition(";")[0].strip().lower()

    @property
    def says_json(self) -> bool:
        return self.media_type.endswith(("/json", "+json"))

    @property
    def says_lines(self) -> bool:
        return LINES_TYPE.fullmatch(self.media_type) is not None


def query_of(query_string: bytes) -> dict[str, str]:
    """Parse the part of a URL after `?`. Bytes that are not UTF-8 become surrogates."""
    if not query_string:
        return {}
    text = query_string.decode(errors="surrogateescape")
    return dict(parse_qsl(text, keep_blank_values=True, errors="surrogateescape"))
