"""The lag of groups over time. A sample is taken only while a browser shows the group."""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from typing import Final

from raftlog.base.codes import Code
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.group_results import GroupDescription
from raftlog.clients.admin.groups import GroupAdmin
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import NotFound, Refused
from raftlog.ops.doctor.group_progress import GroupProgress, GroupWatch

from .cluster import PAUSE_FACTOR
from .rates import GAP_S

SAMPLES_MAX: Final = 900


class History:
    """The samples of one group. `sample` may be called in any thread."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._lock = threading.Lock()
        self._watch = GroupWatch()
        self._samples: deque[tuple[float, int | None]] = deque(maxlen=SAMPLES_MAX)
        self._due_s = math.inf  # If the next sample is later than this, the plot has a gap.

    def sample(self, brokers: Brokers) -> GroupProgress:
        """Ask the cluster for the group, and add a sample. Raises ClientError."""
        with self._lock:
            started_s = time.time()
            progress = self._watch.look(brokers, described(brokers, self._name))
            self.add(progress.group, started_s=started_s, now_s=time.time())
            return progress

    def add(self, group: GroupDescription, *, started_s: float, now_s: float) -> None:
        """Add a sample. An unknown lag is None, which leaves a gap in the plot."""
        if now_s > self._due_s:
            self._samples.append((self._due_s, None))
        is_known = all(row.lag_max is not None for row in group.partitions)
        self._samples.append((now_s, group.lag_max if is_known else None))
        # The cache asks a slow cluster less often.
        self._due_s = now_s + GAP_S + min(PAUSE_FACTOR * (now_s - started_s), GAP_S)

    def columns(self) -> dict[str, list[float | None]]:
        """Return the samples as the plot needs them."""
        samples = list(self._samples)
        return {
            "time": [round(time_s, 1) for time_s, _ in samples],
            "lag": [lag for _, lag in samples],
        }


def described(brokers: Brokers, name: str) -> GroupDescription:
    """Describe a group. Raises ClientError.

    A group that is listed but can't be described is returned without members and partitions.
    """
    admin = connect(GroupAdmin, brokers)
    try:
        return admin.describe_group(name)
    except Refused as error:
        listed = next(
            (group for group in admin.list_groups(with_lag=False) if group.name == name), None
        )
        if listed is None and isinstance(error, NotFound):
            raise NotFound(Code.GROUP_ID_NOT_FOUND, f"no such group: {name}") from None
        if listed is None:  # A user without the right can't know whether the group exists.
            raise
    return GroupDescription(name, listed.state or "unknown", listed.type)
