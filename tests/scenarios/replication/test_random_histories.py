"""Random histories of the replication core: no acknowledged record may be lost.

Messages are delayed, reordered and dropped, images arrive late or never, and nodes crash, restart
and are fenced. The same tests must fail when one of the rules is broken on purpose.
"""

from __future__ import annotations

import itertools
import random

import pytest
from replication_model import LAG_MS_MAX, Cluster, FetchRequest, FetchResponse, Node

from raftlog.node.core.replication.follower import FollowerState
from raftlog.node.core.replication.leader import LeaderState

SEEDS = 300
SEEDS_TO_FIND_A_BUG_MAX = 6000
LIKELY_SEED = 1917  # It shows the rarest bug, AdmitsBelowEpochStart.
STEPS = 300
IN_FLIGHT_MAX = 6


class History:
    """One random run.

    Each `step` does one thing. Messages in flight are delivered in any order or never.
    """

    cluster_type = Cluster

    def __init__(self, seed: int, node_type: type[Node]) -> None:
        self.rng = random.Random(seed)
        self.cluster = self.cluster_type(
            (1, 2, 3), min_insync=self.rng.choice((1, 2)), node_type=node_type
        )
        self.requests: list[FetchRequest] = []
        self.responses: list[FetchResponse] = []
        self.changes: list[tuple[int, object]] = []
        self.alter_responses: list[tuple[int, object]] = []
        self.value = 0
        self.marks: dict[tuple[int, int], int] = {}

    def step(self) -> None:
        action = self.rng.choices(
            (
                self.produce,
                self.round,
                self.fetch,
                self.serve,
                self.receive_fetch_response,
                self.show,
                self.isr,
                self.alter,
                self.receive_alter_response,
                self.fault,
                self.wait,
            ),
            (8, 30, 5, 5, 5, 10, 6, 6, 6, 2, 2),
        )[0]
        action()

    def _pick(self, items: list) -> object | None:
        """Return a message in flight, usually the oldest.

        Some are lost, some are delivered twice.
        """
        if not items:
            return None
        index = 0 if self.rng.random() < 0.8 else self.rng.randrange(len(items))
        item = items[index]
        if self.rng.random() > 0.03:
            del items[index]
        return item if self.rng.random() > 0.03 else None

    def _node(self) -> Node:
        return self.cluster.nodes[self.rng.choice(tuple(self.cluster.nodes))]

    def produce(self) -> None:
        node = self._node()
        if node.leading is not None:
            self.value += 1
            node.produce(
                f"v{self.value}", acks_all=self.rng.random() < 0.8, now_ms=self.cluster.now_ms
            )

    def round(self) -> None:
        """Fetch and handle the response at once."""
        node = self._node()
        request = node.next_fetch() if node.alive else None
        if request is not None and self.cluster.nodes[request.leader].alive:
            node.receive_fetch_response(
                self.cluster.nodes[request.leader].serve(request, self.cluster.now_ms)
            )

    def fetch(self) -> None:
        node = self._node()
        request = node.next_fetch() if node.alive else None
        if request is not None and len(self.requests) < IN_FLIGHT_MAX:
            self.requests.append(request)

    def serve(self) -> None:
        request = self._pick(self.requests)
        if request is not None and self.cluster.nodes[request.leader].alive:
            self.responses.append(
                self.cluster.nodes[request.leader].serve(request, self.cluster.now_ms)
            )

    def receive_fetch_response(self) -> None:
        response = self._pick(self.responses)
        if response is not None:
            node = self.cluster.nodes[response.request.follower]
            # The connection of an earlier process is closed, so its responses never arrive.
            if node.alive and response.request.broker_epoch == node.broker_epoch:
                node.receive_fetch_response(response)

    def show(self) -> None:
        node = self._node()
        if node.alive:
            node.apply_image(self.rng.choice(self.cluster.history[-3:]), self.cluster.now_ms)

    def isr(self) -> None:
        node = self._node()
        change = node.expand() or node.shrink(self.cluster.now_ms)
        if change is not None:
            self.changes.append((node.node_id, change))

    def alter(self) -> None:
        picked = self._pick(self.changes)
        if picked is not None:
            self.alter_responses.append((picked[0], self.cluster.alter(*picked)))

    def receive_alter_response(self) -> None:
        picked = self._pick(self.alter_responses)
        if picked is not None and self.cluster.nodes[picked[0]].alive:
            node = self.cluster.nodes[picked[0]]
            if node.receive_alter_response(picked[1], self.cluster.now_ms) == "retry":
                self.changes.append((node.node_id, picked[1].change))

    def fault(self) -> None:
        node = self._node()
        what = self.rng.random()
        if not node.alive:
            self.cluster.restart(node.node_id)
        elif self.cluster.committed.brokers[node.node_id].fenced:
            self.cluster.unfence(node.node_id)
        elif what < 0.4:
            self.cluster.kill(node.node_id)
        elif what < 0.7:
            self.cluster.elect(node.node_id)
        else:
            self.cluster.fence(node.node_id)  # It keeps running and does not know.

    def wait(self) -> None:
        self.cluster.now_ms += self.rng.choice((1, 100, LAG_MS_MAX + 1))

    def violation(self) -> str | None:
        for node in self.cluster.nodes.values():
            if node.leading is not None:
                key = (node.node_id, node.leading.leader_epoch, node.broker_epoch)
                if node.high_watermark < self.marks.get(key, 0):
                    return (
                        f"the high watermark of node {node.node_id} went back in "
                        f"leader epoch {key[1]}"
                    )
                self.marks[key] = node.high_watermark
                assert node.high_watermark <= node.end_offset
        return self.cluster.violation()


class MovingHistory(History):
    """Adds two nodes, and reassignments that start, change and are cancelled."""

    def __init__(self, seed: int, node_type: type[Node]) -> None:
        super().__init__(seed, node_type)
        insync = self.rng.choice((1, 2))
        self.cluster = self.cluster_type(
            (1, 2, 3), min_insync=insync, node_type=node_type, spare=(4, 5)
        )

    def step(self) -> None:
        if self.rng.random() < 0.03:
            self.reassign()
        super().step()

    def reassign(self) -> None:
        if self.rng.random() < 0.25:
            self.cluster.cancel()
        else:
            self.cluster.reassign(tuple(self.rng.sample((1, 2, 3, 4, 5), self.rng.choice((2, 3)))))


class EarlyCompletionCluster(Cluster):
    """Planted bug: a reassignment completes at once, before its new replicas are in sync."""

    ends_in_sync = False


class EarlyCompletionHistory(MovingHistory):
    cluster_type = EarlyCompletionCluster


def run(
    seed: int, node_type: type[Node] = Node, history_type: type[History] = History
) -> tuple[History, str | None]:
    """Run one seed. Return the history and the first problem, or None."""
    history = history_type(seed, node_type)
    for number in range(STEPS):
        history.step()
        found = history.violation()
        if found is not None:
            return history, f"seed {seed}, step {number}: {found}"
    return history, None


def test_no_acknowledged_record_is_lost() -> None:
    acked = 0
    for seed in range(SEEDS):
        history, found = run(seed)
        assert found is None, found
        acked += len(history.cluster.acked)
    assert acked > 3 * SEEDS  # Otherwise the histories test nothing.


def test_no_acknowledged_record_is_lost_during_reassignments() -> None:
    acked = finished = 0
    for seed in range(SEEDS):
        history, found = run(seed, history_type=MovingHistory)
        assert found is None, found
        acked += len(history.cluster.acked)
        states = history.cluster.history
        finished += sum(
            bool(old.adding) and not new.adding for old, new in itertools.pairwise(states)
        )
    assert acked > SEEDS
    assert finished > SEEDS


class CountsShrunkIsrAtOnce(LeaderState):
    """Planted bug: a removal from the ISR counts before it is committed."""

    def propose_shrink(self, **kwargs):
        change = super().propose_shrink(**kwargs)
        if change is not None:
            self.maximal_isr = self.isr - change.removed
        return change


class IgnoresPendingExpansion(LeaderState):
    """Planted bug: a replica does not count while its admission is pending.

    The controller may already have committed the admission.
    """

    def propose_expansion(self, brokers, **kwargs):
        change = super().propose_expansion(brokers, **kwargs)
        if change is not None:
            self.maximal_isr = self.isr
        return change

    @staticmethod
    def _is_eligible(node_id, progress, brokers):
        return node_id in brokers and not brokers[node_id].fenced and progress.log_end_offset >= 0

    def advance(self, *, leader_end_offset, min_insync_replicas, now_ms, brokers):
        # Nor does it wait for replicas that are about to join.
        lag = self.lag_ms_max
        self.lag_ms_max = -(2**62)
        try:
            return super().advance(
                leader_end_offset=leader_end_offset,
                min_insync_replicas=min_insync_replicas,
                now_ms=now_ms,
                brokers=brokers,
            )
        finally:
            self.lag_ms_max = lag


class AdmitsBelowEpochStart(LeaderState):
    """Planted bug: a follower joins the ISR at a lagging high watermark.

    It does not yet have all the records that the last leader acknowledged.
    """

    def propose_expansion(self, brokers, **kwargs):
        start = self.epoch_start_offset
        self.epoch_start_offset = 0
        try:
            return super().propose_expansion(brokers, **kwargs)
        finally:
            self.epoch_start_offset = start


class TruncatesToHighWatermark(Node):
    """Planted bug: a new follower truncates its log to its high watermark, as before KIP-101."""

    def _take_role(self, committed, now_ms) -> None:
        super()._take_role(committed, now_ms)
        if isinstance(self.following, FollowerState):
            self.cut(self.following.high_watermark)


class CountsFetchesOfAnyEpoch(Node):
    """Planted bug: the leader accepts fetches from any leader epoch."""

    def serve(self, request, now_ms):
        role = self.leading or self.following
        if role is not None:
            request = FetchRequest(
                request.follower,
                request.leader,
                role.leader_epoch,
                request.fetch_offset,
                -1,
                request.broker_epoch,
            )
        return super().serve(request, now_ms)


def with_leader(leader_state: type[LeaderState]) -> type[Node]:
    return type(leader_state.__name__, (Node,), {"leader_state": leader_state})


@pytest.mark.parametrize(
    "node_type",
    [
        with_leader(CountsShrunkIsrAtOnce),
        with_leader(IgnoresPendingExpansion),
        with_leader(AdmitsBelowEpochStart),
        TruncatesToHighWatermark,
        CountsFetchesOfAnyEpoch,
    ],
    ids=lambda node_type: node_type.__name__,
)
def test_planted_bugs_are_found(node_type: type[Node]) -> None:
    seeds = (LIKELY_SEED, *range(SEEDS_TO_FIND_A_BUG_MAX))
    assert any(run(seed, node_type)[1] for seed in seeds), "no history showed the bug"


def test_a_reassignment_that_completes_too_early_is_found() -> None:
    assert any(
        run(seed, history_type=EarlyCompletionHistory)[1] for seed in range(SEEDS_TO_FIND_A_BUG_MAX)
    ), "no history showed the bug"
