"""How long a new cluster keeps the offsets of groups.

Kafka's default forgets a stopped group after a week, just when its unread records are deleted, so
nobody learns of the loss. The result is written into the files of new nodes, so existing clusters
keep their settings.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

OFFSETS_RETENTION: Final = {
    "offsets.retention.minutes": str(365 * 24 * 60),
    "offsets.throwaway.retention.minutes": str(7 * 24 * 60),
}


def default_offsets_retention(chosen: Collection[str]) -> dict[str, str]:
    """Return the settings of a new cluster, unless its owner has chosen a retention."""
    return {} if "offsets.retention.minutes" in chosen else dict(OFFSETS_RETENTION)
