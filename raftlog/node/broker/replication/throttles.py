"""The replication throttles of a broker.

They limit the data that it sends as a leader, fetches as a follower (KIP-73), and moves between its
log directories (KIP-113).
"""

from __future__ import annotations

from raftlog.base.config.node import Settings
from raftlog.base.environment import Clock
from raftlog.node.core.replication.throttle import Throttle


class ReplicationThrottles:
    """Three throttles, each shared by all throttled replicas of this broker.

    The topic configs say which replicas are throttled. Moves between log directories always are.
    """

    def __init__(self, settings: Settings, clock: Clock) -> None:
        self._clock = clock
        now_ms = clock.monotonic_ms()
        self.leading = Throttle(settings.leader_replication_throttled_rate, now_ms=now_ms)
        self.following = Throttle(settings.follower_replication_throttled_rate, now_ms=now_ms)
        self.moving = Throttle(
            settings.replica_alter_log_dirs_io_max_bytes_per_second, now_ms=now_ms
        )

    def reconfigure(self, settings: Settings) -> None:
        """Change the rates."""
        now_ms = self._clock.monotonic_ms()
        self.leading.set_rate(settings.leader_replication_throttled_rate, now_ms=now_ms)
        self.following.set_rate(settings.follower_replication_throttled_rate, now_ms=now_ms)
        self.moving.set_rate(settings.replica_alter_log_dirs_io_max_bytes_per_second, now_ms=now_ms)
