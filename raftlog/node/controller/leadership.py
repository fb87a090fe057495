"""Returns the leadership of partitions to their preferred leaders."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final

from raftlog.base.config.node import Settings
from raftlog.base.environment import Clock
from raftlog.base.ids import NodeId
from raftlog.node.controller.decisions import Decisions
from raftlog.node.controller.timers import Timers
from raftlog.node.core.controller import elections
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage

# Leadership returns to the preferred leaders after this time without a change of a broker or a
# partition.
STABLE_MS: Final = 5_000


class PreferredLeaders:
    """Returns leadership once the cluster is stable, and in a regular check.

    `begin` starts it when this controller becomes active.
    """

    def __init__(
        self,
        settings: Settings,
        clock: Clock,
        *,
        decisions: Decisions,
        timers: Timers,
        unfit_leaders: Callable[[], frozenset[NodeId]],
    ) -> None:
        """`unfit_leaders` returns the brokers whose links are not reliable."""
        self._unfit_leaders = unfit_leaders
        self._settings = settings
        self._clock = clock
        self._decisions = decisions
        self._timers = timers
        # When a broker or a partition last changed; None once leadership was returned after that.
        self._changed_ms: int | None = None
        self._fencings: Counter[NodeId] = Counter()  # Since the last regular check.

    def begin(self) -> None:
        self._fencings.clear()
        self._changed_ms = self._clock.monotonic_ms()
        self._timers.every(
            self._settings.leader_imbalance_check_interval_seconds * 1000, self._check
        )
        self._timers.after(STABLE_MS, self._return_if_stable)

    def follow(self, before: MetadataImage, now: MetadataImage, delta: MetadataDelta) -> None:
        """Note the brokers that were fenced, and that the cluster has changed."""
        for node_id in delta.changed_brokers:
            old = before.brokers.get(node_id)
            new = now.brokers.get(node_id)
            if old is not None and not old.fenced and (new is None or new.fenced):
                self._fencings[node_id] += 1
        if delta.changed_brokers or delta.changed_partitions:
            self._return_later()

    def _return_later(self) -> None:
        if self._changed_ms is None:
            self._timers.after(STABLE_MS, self._return_if_stable)
        self._changed_ms = self._clock.monotonic_ms()

    def _check(self) -> None:
        """Return leadership to all preferred leaders."""
        self._fencings.clear()
        self._return()

    def _return_if_stable(self) -> None:
        """Return leadership once nothing has changed for STABLE_MS.

        A broker that was fenced more than once has to wait for the regular check, so that
        leadership does not move back and forth.
        """
        assert self._changed_ms is not None
        left_ms = self._changed_ms + STABLE_MS - self._clock.monotonic_ms()
        if left_ms > 0:
            self._timers.after(left_ms, self._return_if_stable)
            return
        self._changed_ms = None
        self._return(unstable={node_id for node_id, count in self._fencings.items() if count > 1})

    def _return(self, *, unstable: Iterable[NodeId] = ()) -> None:
        if not self._settings.auto_leader_rebalance_enable:
            return
        unfit = self._unfit_leaders()
        self._decisions.submit_own(
            lambda image: elections.decide_return_leadership(image, unstable=unfit.union(unstable))
        )
        if unfit:
            self._return_later()  # The repair of a link need not change the metadata.
