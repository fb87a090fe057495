"""Begins and ends the faults of a test's cluster: failing requests, silent nodes, broken disks.

Each fault ends with its `with` block, or when `end` is called, and at the latest when the cluster
is reset or closed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from types import TracebackType
from typing import Final, Self

from raftlog.base.background import BackgroundTasks
from raftlog.base.environment import Environment
from raftlog.base.ids import NodeId
from raftlog.node.server.node import Node
from raftlog.testing.clock import AdvancedClock
from raftlog.testing.faults import rebalances
from raftlog.testing.faults.interception import ClientRequests
from raftlog.testing.faults.links import Links, Silence
from raftlog.testing.faults.requests import (
    Act,
    Selection,
    delay,
    disconnect,
    find_error,
    lose_response,
    new_fault,
    refuse,
)
from raftlog.testing.host.crashable_node import CrashableEnvironment, DiskFault
from raftlog.testing.host.running import RunningCluster

_REPLACE: Final = ("replace", "replace_later")
FULL: Final = DiskFault("write", "No space left on device", frozenset({"write_at", *_REPLACE}))
FAILING_SYNC: Final = DiskFault(
    "sync",
    "Input/output error",
    frozenset({"sync", "sync_later", "sync_directory", "sync_directory_later", *_REPLACE}),
)


class Fault:
    """An injected fault. It lasts until `end` is called or its `with` block ends."""

    def __init__(self, end: Callable[[], object], hits: Callable[[], int] = lambda: 0) -> None:
        self._end: Callable[[], object] | None = end
        self._hits = hits

    @property
    def hits(self) -> int:
        """The number of requests that the fault has affected so far."""
        return self._hits()

    def end(self) -> None:
        """End the fault. Does nothing if it has ended."""
        end = self._end
        self._end = None
        if end is not None:
            end()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.end()


class Faults:
    """The active faults of one cluster. `Cluster` documents each kind of fault."""

    def __init__(self, cluster: RunningCluster, clock: AdvancedClock) -> None:
        self._cluster = cluster
        self.requests = ClientRequests(
            cluster.newest_image, is_clock_moved=lambda: clock.ahead_ms != 0
        )
        self._links = Links(cluster.node_at, on_accepted=self.requests.watch)
        self._disks: dict[NodeId, DiskFault | None] = {}
        self._environments: dict[NodeId, CrashableEnvironment] = {}
        self._unreachable: list[frozenset[NodeId]] = []
        self._background = BackgroundTasks()

    def environment_of(self, node_id: NodeId, environment: Environment) -> CrashableEnvironment:
        """Return the environment for a node that starts now."""
        network = self._links.network_of(node_id, environment.network)
        crashable = CrashableEnvironment(replace(environment, network=network))
        self._environments[node_id] = crashable
        # A broken disk stays broken when its node restarts.
        crashable.set_disk_fault(self._disks.get(node_id))
        return crashable

    def fail(self, api: str, error: str | int, selection: Selection) -> Fault:
        return self._hit_requests(
            "refused", partial(refuse, code=find_error(error)), api, selection, is_error=True
        )

    def delay(self, api: str, seconds: float, selection: Selection) -> Fault:
        return self._hit_requests("delayed", partial(delay, seconds=seconds), api, selection)

    def lose_response(self, api: str, selection: Selection) -> Fault:
        return self._hit_requests("response lost", lose_response, api, selection)

    def disconnect(self, api: str, selection: Selection) -> Fault:
        return self._hit_requests("disconnected", disconnect, api, selection)

    def _hit_requests(
        self, name: str, act: Act, api: str, selection: Selection, *, is_error: bool = False
    ) -> Fault:
        """Let `act` handle the selected requests.

        Raises ValueError for an unknown API or selection.
        """
        fault = new_fault(name, act, api, selection, is_error=is_error)
        requests = self.requests.faults

        def begin() -> Callable[[], object]:
            requests.append(fault)
            return end

        def end() -> None:
            requests.remove(fault)
            fault.ended.set()

        return self._begin(begin, lambda: fault.hits)

    def pause(self, node_ids: Iterable[NodeId]) -> Fault:
        paused = self._checked_ids(node_ids)
        return self._silence(paused, lambda link: link.node_id in paused)

    def cut_off(self, node_ids: Iterable[NodeId]) -> Fault:
        inside = self._checked_ids(node_ids)
        minority = min(inside, frozenset(self._cluster.node_ids) - inside, key=len)
        return self._silence(
            minority,
            lambda link: (
                link.peer is not None and (link.node_id in inside) != (link.peer in inside)
            ),
        )

    def break_disk(self, node_id: NodeId, disk: DiskFault) -> Fault:
        self._checked_ids([node_id])

        def set_fault(fault: DiskFault | None) -> None:
            self._disks[node_id] = fault
            if node_id in self._environments:
                self._environments[node_id].set_disk_fault(fault)

        def begin() -> Callable[[], object]:
            set_fault(disk)
            return partial(set_fault, None)

        return self._begin(begin)

    def rebalance(self, group: str) -> None:
        async def begin() -> None:
            coordinators = await rebalances.rebalance(self._cluster.running_nodes, group)
            if coordinators is not None:
                self._background.spawn(
                    rebalances.finish(coordinators, group), name=f"rebalance of {group}"
                )

        self._cluster.call(begin())

    def reachable_nodes(self) -> list[Node]:
        """Return the running nodes, except paused ones and the minority of a network cut."""
        return [
            node
            for node in self._cluster.running_nodes
            if not any(node.node_id in unreachable for unreachable in self._unreachable)
        ]

    def _checked_ids(self, node_ids: Iterable[NodeId]) -> frozenset[NodeId]:
        for node_id in node_ids:
            if node_id not in self._cluster.node_ids:
                raise ValueError(
                    f"no node {node_id}: the cluster has "
                    f"{', '.join(map(str, self._cluster.node_ids))}"
                )
        return frozenset(node_ids)

    def _silence(self, unreachable: frozenset[NodeId], silence: Silence) -> Fault:
        def begin() -> Callable[[], object]:
            self._unreachable.append(unreachable)
            end_silence = self._links.silence(silence)

            def end() -> None:
                self._unreachable.remove(unreachable)
                end_silence()

            return end

        return self._begin(begin)

    def _begin(
        self, begin: Callable[[], Callable[[], object]], hits: Callable[[], int] = lambda: 0
    ) -> Fault:
        """Call `begin` in the cluster's thread. It returns the function that ends the fault."""
        run = self._cluster.run
        end = run(begin)
        fault = Fault(lambda: run(end), hits)
        self._cluster.on_reset(fault.end)
        return fault
