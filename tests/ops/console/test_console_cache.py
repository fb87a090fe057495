"""The cache of the console does not keep an open page one poll behind."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import closing

import pytest

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.connection.session import Session
from raftlog.ops.console.cluster import Answer, Cluster, Workers


@pytest.fixture
def cached(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """Yield a cache with a stale answer that took 0.2 s. No request is sent."""
    monkeypatch.setattr("raftlog.ops.console.cluster.REFRESH_WAIT_S", 60)
    with closing(Workers()) as workers:
        cluster = Cluster(Session("127.0.0.1:1"), workers)
        cluster._answers["page"] = Answer("old", at_s=time.monotonic() - 3, took_s=0.2)
        yield cluster


def test_a_poll_waits_for_a_quick_refresh(cached: Cluster) -> None:
    assert asyncio.run(cached.known("page", lambda _brokers: "new")) == "new"


def test_a_poll_gets_the_error_of_a_quick_refresh(cached: Cluster) -> None:
    def refuse(_brokers: object) -> str:
        raise InvalidArgument("revoked")

    with pytest.raises(InvalidArgument, match="revoked"):
        asyncio.run(cached.known("page", refuse))


def test_only_a_current_answer_waits_for_a_slow_refresh(
    cached: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.ops.console.cluster.REFRESH_WAIT_S", 0.1)

    async def poll() -> list[str]:
        return [await ask("page", lambda _brokers: "new") for ask in (cached.known, cached.current)]

    assert asyncio.run(poll()) == ["old", "new"]
