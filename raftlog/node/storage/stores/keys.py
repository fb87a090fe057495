"""The keys that every store accepts.

A key can come from a record or from an object, so it must not lead out of the archive.
"""

from __future__ import annotations

import re
from typing import Final

from raftlog.base.errors import StoreError

_NAME: Final = re.compile(r"(?!\.\.?$)[^\x00-\x1f\x7f\\:]+")


def checked_key(key: str) -> str:
    """Return the key if it is valid. Raises StoreError."""
    if not all(_NAME.fullmatch(name) for name in key.split("/")):
        raise StoreError(f"{key!r} is not a valid key for the archive")
    return key


def checked_prefix(prefix: str) -> str:
    """Return a prefix without its last `/`. Raises StoreError."""
    assert not prefix or prefix.endswith("/")
    return prefix and checked_key(prefix[:-1])
