"""Says which delayed jobs a replay of their queue would run twice."""

from __future__ import annotations

from collections.abc import Iterable

from raftlog.base.text.display import counted, printable
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.brokers import Brokers

from .group_results import OffsetChange
from .queries.offsets import bounds_of
from .queries.shares import ShareOffset, share_offsets
from .retry_topics import is_later_topic


def replay_warning(brokers: Brokers, group: str, changes: Iterable[OffsetChange]) -> str | None:
    """Return a warning if a queue with delayed jobs moves backwards. Raises ClientError."""
    if not any(each.new is not None and each.new < (each.old or 0) for each in changes):
        return None
    keys = [key for key in brokers.leaders() if is_later_topic(group, key.topic)]
    if not keys:
        return None
    positions = share_offsets(brokers, [group], with_waiting=True)[group]
    count = 0
    for key, (first, end) in bounds_of(brokers, keys, is_committed=False).items():
        lag = positions.get(key, ShareOffset(None, None)).lag
        count += end - first if lag is None else min(lag, end - first)
    if not count:
        return None
    describe = shell_command("raftlog", "groups", "describe", names=[group])
    delete = shell_command("raftlog", "topics", "delete", names=sorted({key.topic for key in keys}))
    return printable(
        f"Group {group} has {counted(count, 'delayed job')}. Each one that this reset replays "
        f"will run twice. To run them once, reset only when `{describe}` shows no lag and no "
        f"waiting jobs. Or stop the workers, run `{delete}`, and then reset: that gives up each "
        "waiting job that is not replayed, such as one whose original retention has deleted."
    )
