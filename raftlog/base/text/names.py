"""Suggests the known name that is most similar to a misspelt one."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

LIKENESS_MIN: Final = 0.8  # From 0 to 1. With less, names of other settings are proposed.


def nearest(name: str, known: Iterable[str], *, likeness_min: float = LIKENESS_MIN) -> str | None:
    """Return the known name that is most similar to `name`, or None if none is similar.

    `security_protocol` is like `security.protocol`.
    """
    from difflib import get_close_matches  # Its import takes time, and most names are right.

    normalized = name.strip().lower().replace("_", ".").replace("-", ".")
    found = get_close_matches(normalized, list(known), 1, likeness_min)
    return found[0] if found else None


def quoted_with_hint(name: str, known: Iterable[str]) -> str:
    """Return the name in quotes, and the known name that was probably meant."""
    found = nearest(name, known)
    return repr(name) if found is None else f"{name!r} (did you mean {found!r}?)"
