"""Finds a field of a JSON document by its path, for keys and filters."""

from __future__ import annotations

from typing import Any, Final

MISSING: Final = object()  # The result of `field_of` for a field that does not exist.


def field_of(document: Any, path: str) -> Any:
    """Return the field with a path like `user.id` or `lines.0.price`, or MISSING.

    A name may itself have dots.
    """
    if isinstance(document, dict) and path in document:
        return document[path]
    first, dot, rest = path.partition(".")
    is_index = isinstance(document, list) and first.isdecimal() and len(first) < 10
    if is_index and int(first) < len(document):
        found = document[int(first)]
        return field_of(found, rest) if dot else found
    name = first
    # Try longer and longer names, because the branch of a union has a name such as `shop.Closed`.
    while dot and isinstance(document, dict):
        if name in document and (found := field_of(document[name], rest)) is not MISSING:
            return found
        first, dot, rest = rest.partition(".")
        name = f"{name}.{first}"
    return MISSING


def field_in(document: Any, path: str, *, has_branches: bool) -> Any:
    """Like `field_of`. With `has_branches`, the path may leave out the names of union branches.

    For example, `event.id` then finds `event.Closed.id`.
    """
    found = field_of(document, path)
    if found is not MISSING or not has_branches:
        return found
    for name in path.split("."):
        if isinstance(document, dict) and len(document) == 1 and name not in document:
            (document,) = document.values()
        document = field_of(document, name)
    return document
