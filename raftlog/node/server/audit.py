"""Names the client of a request, and logs the changes of clients that are not metadata.

The active controller logs changes of the metadata in the same form: see controller/decisions.py.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Iterable
from itertools import islice
from typing import Final

from raftlog.base.protocol.apis import api_name
from raftlog.base.protocol.history_text import LISTED_MAX, bounded, escaped
from raftlog.node.controller.decisions import audit_log
from raftlog.node.core.metadata.requesters import Requester
from raftlog.node.network.connection import RequestContext

# A consumer that is no member of its group commits in the same way as a reset does, but all the
# time. So only this many resets of one connection and group are logged, until they pause.
RESETS_LOGGED_MAX: Final = 5
RESETS_PAUSE_S: Final = 600
RESETTERS_KEPT_MAX: Final = 20_000


def requester_of(context: RequestContext, *, note: str = "") -> Requester:
    """Return the client of a request. For a forwarded request, that is not the broker."""
    return Requester(
        principal=bounded(str(context.principal)),
        address=context.client_host,
        client_id=bounded(context.client_id or ""),
        api=api_name(context.api_key),
        note=note,
    )


def log_change(context: RequestContext, what: str, items: Iterable[str]) -> None:
    """Log one line with what a request has done to its items, unless there are none."""
    first = [bounded(item) for item in islice(items, LISTED_MAX + 1)]
    if first:
        rest = " and more" if len(first) > LISTED_MAX else ""
        text = escaped(f"{what}: {', '.join(first[:LISTED_MAX])}{rest}")
        audit_log.info("%s", requester_of(context).line(text))


def log_deleted_offsets(context: RequestContext, group_id: str, items: Iterable[str]) -> None:
    log_change(context, f"offsets of group {bounded(group_id)} are deleted", items)


class ResetLog:
    """Logs the offsets that are set from outside a group."""

    def __init__(self) -> None:
        # The number of recent resets and the time of the last one. The oldest is first.
        self._recent: OrderedDict[int, tuple[int, float]] = OrderedDict()

    def note(
        self, context: RequestContext, group_id: str, offsets: Iterable[tuple[str, int, int]]
    ) -> None:
        """Log a reset. `offsets` has the topic, partition and offset of each that was set."""
        now_s = asyncio.get_running_loop().time()
        key = hash((context.connection.peer, group_id))  # A group id can have 32 KiB.
        count, last_s = self._recent.pop(key, (0, now_s))
        count = 1 if now_s - last_s >= RESETS_PAUSE_S else count + 1
        self._recent[key] = count, now_s
        if len(self._recent) > RESETTERS_KEPT_MAX:
            self._recent.popitem(last=False)
        if count > RESETS_LOGGED_MAX:
            return

        what = f"offsets of group {bounded(group_id)} are set"
        if count == RESETS_LOGGED_MAX:
            what += " (this client commits often, so its next commits are not logged)"
        items = (f"{topic}-{number} to {offset}" for topic, number, offset in offsets)
        log_change(context, what, items)
