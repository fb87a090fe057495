"""Names that people type: the known name that a misspelt one is most like."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

LIKENESS_MIN: Final = 0.8  # From 0 to 1. With less, names of other settings are proposed.


def nearest(name: str, known: Iterable[str], *, likeness_min: float = LIKENESS_MIN) -> str | None:
    """Return the known name that `name` is most like, None if it is like no other.

    `security_protocol` is like `security.protocol`.
    """
    from difflib import get_close_matches  # Its import takes time, and most names are right.

    found = get_close_matches(
        name.strip().lower().replace("_", ".").replace("-", "."), list(known), 1, likeness_min
    )
    return found[0] if found else None


def quoted_with_hint(name: str, known: Iterable[str]) -> str:
    """Return the name in quotes, and the known name that was probably meant."""
    found = nearest(name, known)
    return repr(name) if found is None else f"{name!r} (did you mean {found!r}?)"
