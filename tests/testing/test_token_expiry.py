"""Advancing a cluster's clock removes expired delegation tokens, which no client can see."""

from __future__ import annotations

from raftlog.node.core.decision import Decision
from raftlog.node.core.metadata import records as r
from raftlog.testing import Cluster
from raftlog.testing.resetting import change_metadata


def test_delegation_tokens_expire(raftlog_cluster: Cluster) -> None:
    now_ms = round(raftlog_cluster.clock.now().timestamp() * 1000)
    records = [
        r.DelegationTokenRecord(
            owner="User:ann",
            requester="User:ann",
            renewers=(),
            issue_timestamp=now_ms,
            max_timestamp=now_ms + 86_400_000,
            expiration_timestamp=now_ms + hours * 3_600_000,
            token_id=f"{hours} hours",
        )
        for hours in (1, 3)
    ]
    raftlog_cluster.call(
        change_metadata(raftlog_cluster.running_nodes, lambda image: Decision(records, None))
    )
    raftlog_cluster.clock.advance(hours=2)
    assert all(list(node.image.tokens) == ["3 hours"] for node in raftlog_cluster.running_nodes)
