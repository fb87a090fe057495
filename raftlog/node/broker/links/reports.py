"""Reports the progress of this broker's links, disks, writes and metadata to the controller."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from raftlog.base.background import OccasionalWork
from raftlog.base.environment import Clock
from raftlog.base.errors import ApiError
from raftlog.base.protocol.apis import ApiKey
from raftlog.node.broker.cluster.controller_channel import ControllerRequests
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.core.progress import Wait
from raftlog.node.core.replication.links import BrokerLinks

TIMEOUT_MS: Final = 2000
# An empty report keeps the connection open, and its response has the session timeout.
EMPTY_REPORT_EVERY_S: Final = 30.0


class Reporter(OccasionalWork):
    """Sends one report at a time."""

    def __init__(
        self,
        links: BrokerLinks,
        replicas: ReplicaManager,
        controller: ControllerRequests,
        clock: Clock,
        *,
        is_supported: Callable[[], bool],
    ) -> None:
        """`is_supported` is False for controllers of Apache Kafka and of earlier releases."""
        super().__init__(self._report, "reporting to the controller")
        self._links = links
        self._replicas = replicas
        self._controller = controller
        self._clock = clock
        self._is_supported = is_supported
        self._event_loop = asyncio.get_running_loop()
        self._due_s = 0.0

    def report_if_due(self, *, is_healthy: bool) -> None:
        links = self._links
        is_quiet = is_healthy and not self._has_details_to_report
        if links.is_cut_off or (is_quiet and self._event_loop.time() < self._due_s):
            return
        if not self._is_supported():
            links.note_controller(metadata_offset=0, must_rejoin=False)
        else:
            self.wake()

    @property
    def _has_details_to_report(self) -> bool:
        now_ms = self._clock.monotonic_ms()
        return (
            self._links.is_asked
            or self._replicas.disks.is_any_suspect
            or self._replicas.partitions.write_waits.is_any_slow(now_ms=now_ms)
            or self._links.round_trips.is_any_slow(now_ms=now_ms)
        )

    async def _report(self) -> None:
        fields = self._facts()
        # Reports continue until the controller has received an empty one.
        self._due_s = 0.0
        try:
            response = await self._controller.request(
                ApiKey.RAFTLOG_REPORT_LINKS, fields, timeout_ms=TIMEOUT_MS
            )
        except ApiError:
            return  # The heartbeats log why no controller answers.
        if response.error_code:
            return
        if not fields["links"] and not fields.get("disks"):
            self._due_s = self._event_loop.time() + EMPTY_REPORT_EVERY_S
        self._links.session_timeout_ms = response.session_timeout_ms
        self._links.note_controller(
            metadata_offset=response.metadata_offset,
            must_rejoin=response.must_rejoin,
            must_isolate=response.must_isolate,
        )

    def _facts(self) -> dict[str, Any]:
        hosted = self._replicas.partitions
        links = [
            {"target_id": peer, "silent_ms": link.silent_ms, "is_broken": link.is_broken}
            for peer, link in self._links.by_peer.items()
            if link.is_suspect
        ]
        return {
            "broker_id": hosted.node_id,
            "broker_epoch": hosted.own_broker_epoch,
            "links": links,
            "has_outlived_a_cut": self._links.has_outlived_a_cut,
            "metadata_offset": hosted.image.offset,
            "leading_count": hosted.image.load(hosted.node_id).leading,
            **(self._details() if self._has_details_to_report else {}),
        }

    def _details(self) -> dict[str, Any]:
        now_ms = self._clock.monotonic_ms()
        self._replicas.measure_space()
        waits = self._replicas.partitions.write_waits.facts(now_ms=now_ms)
        return {
            "disks": [facts._asdict() for facts in self._replicas.disks.facts()],
            "waits": list(map(_fields_of, waits)),
            "probes": list(map(_fields_of, self._links.round_trips.facts(now_ms=now_ms))),
            "is_overloaded": self._links.overload.is_present(now_ms=now_ms),
        }


def _fields_of(wait: Wait) -> dict[str, Any]:
    fields = wait._asdict()
    route = fields.pop("route")
    return {**route._asdict(), **fields}
