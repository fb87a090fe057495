"""PURE: recognizes Debezium's placeholder, for the capture and for the readers of events.

A real value can look like one. The capture then names its field in a header.
"""

from __future__ import annotations

import base64
import hashlib
import uuid
from collections.abc import Iterable, Mapping
from typing import Final

from .values import PLACEHOLDER

LITERALS_HEADER: Final = "raftlog.literals"

_BYTES: Final = PLACEHOLDER.encode()
_BASE64: Final = base64.b64encode(_BYTES).decode()
_UUID: Final = str(uuid.UUID(bytes=hashlib.md5(_BYTES, usedforsecurity=False).digest(), version=3))
PLACEHOLDERS: Final = (
    PLACEHOLDER,
    _BYTES,
    _BASE64,
    [PLACEHOLDER],
    [_BYTES],
    [_BASE64],
    [_UUID],
    list(_BYTES),
    {PLACEHOLDER: PLACEHOLDER},
    f'{{"{PLACEHOLDER}":"{PLACEHOLDER}"}}',
)


def apparent_placeholders(row: Mapping[str, object], suspects: Iterable[str]) -> list[str]:
    """Return the fields that look like a placeholder.

    `suspects` are the fields in which it may be bytes, a list or JSON.
    """
    fields = row if PLACEHOLDER in row.values() else suspects
    return [field for field in fields if row.get(field) in PLACEHOLDERS]
