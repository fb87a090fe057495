"""PURE: turns the attributes of a CloudEvent into the headers of its record.

In binary mode, the body is the event's data, and HTTP headers have its attributes. In structured
mode, the body has both. Source: the HTTP and Kafka protocol bindings of CloudEvents 1.0.2.
"""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import unquote_to_bytes

from raftlog.clients.records.text.record_types import Headers

from .forms import FORM_TYPE
from .request import Request

FAMILY: Final = "application/cloudevents"
VERSION_HEADER: Final = "ce-specversion"
# The type of a record that is not the whole body, by the type of that body.
RECORD_TYPES: Final = {f"{FAMILY}-batch+json": f"{FAMILY}+json", FORM_TYPE: "application/json"}
QUOTED: Final = re.compile(r'"((?:[^"\\]|\\.)*)"')
ESCAPE: Final = re.compile(r"\\(.)")


def is_event(request: Request) -> bool:
    return VERSION_HEADER in request.headers or request.media_type.startswith(FAMILY)


def is_binary(request: Request) -> bool:
    return VERSION_HEADER in request.headers and not request.media_type.startswith(FAMILY)


def headers_of(request: Request, *, is_converted: bool) -> Headers:
    """`is_converted` means that the body was split or decoded, so its label may not fit."""
    headers: Headers = []
    if is_binary(request):
        for name, text in request.headers.items():
            if name.startswith("ce-"):
                headers.append((name.replace("-", "_", 1), _decoded(text)))
    label = request.headers.get("content-type")
    if is_converted:
        label = RECORD_TYPES.get(request.media_type, request.media_type)
    if label:
        headers.append(("content-type", label.encode()))
    return headers


def _decoded(text: str) -> bytes:
    """Return an attribute in UTF-8."""
    text = text.strip(" \t")
    if quoted := QUOTED.fullmatch(text):
        text = ESCAPE.sub(r"\1", quoted[1])
    content = unquote_to_bytes(text.encode("latin-1"))
    try:
        content.decode()
    except UnicodeError:
        return text.encode()  # Older libraries send `%` and Latin-1 without encoding them.
    return content
