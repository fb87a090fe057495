"""Asks before a command gives up the order of a key's records."""

from __future__ import annotations

from collections.abc import Sequence

from .terminal.output import confirm, print_warning


def confirm_order_risks(risks: Sequence[str], *, yes: bool) -> None:
    """Print the risks, and require consent if there are any. Raises ClientError."""
    for line in risks:
        print_warning(line)
    confirm("Give up the order?", yes=yes or not risks)
