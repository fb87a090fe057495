"""Asks before a command gives up the order of an ordered group."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from .terminal.output import confirm, print_warning


@contextmanager
def giving_up_order(lines: Sequence[str], *, yes: bool) -> Iterator[None]:
    """Print the risk, and require consent. `Admin` does not repeat it. Raises ClientError."""
    for line in lines:
        print_warning(line)
    confirm("Give up the order?", yes=yes or not lines)
    with warnings.catch_warnings(action="ignore", category=RuntimeWarning):
        yield
