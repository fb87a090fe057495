"""A value that a client has pushed."""

from __future__ import annotations

from typing import NamedTuple


class Point(NamedTuple):
    """The last value of a metric with these attributes.

    A counter only grows, until the client restarts.
    """

    name: str
    attributes: tuple[tuple[str, str], ...]
    value: float
    is_counter: bool
