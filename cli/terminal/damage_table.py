"""Damage as rows, for `raftlog cluster scrub` and `raftlog topics accept-loss`."""

from __future__ import annotations

from collections.abc import Sequence

from raftlog.base.text.display import offsets_text
from raftlog.clients.admin.damage_results import Damage

from .output import print_table


def print_damage(damage: Sequence[Damage]) -> None:
    rows = [
        [found.broker, _place(found), _offsets(found), found.state, found.reason]
        for found in damage
    ]
    print_table(["broker", "where", "offsets", "state", "reason"], rows)


def _place(found: Damage) -> str | None:
    """Return the partition if records are concerned, and otherwise the file."""
    return found.path if found.start_offset is None else f"{found.topic}-{found.partition}"


def _offsets(found: Damage) -> str | None:
    if found.start_offset is None or found.end_offset is None:
        return None
    return offsets_text(found.start_offset, found.end_offset)
