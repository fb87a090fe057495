"""Connections beyond a limit: which are served, and what is reported."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest import mock

import pytest
from test_connection import answer, read_response, request, serving

from raftlog.node.network import connection_limits
from raftlog.node.network.connection_budget import ConnectionBudget
from tests.waiting import until

TOOL = request(1, client_id=b"raftlog-cli")


def test_a_full_listener_serves_only_a_few_tools(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_limits, "GUESTS_MAX", 2)
    monkeypatch.setattr(connection_limits, "GUEST_SILENCE_S_MAX", 60)

    async def main() -> None:
        async with serving(lambda context, _: answer(context), max_connections=0) as server:
            writers = []
            for _ in range(4):
                reader, writer = await server.connect()
                writers.append(writer)
                writer.write(TOOL)
                assert await read_response(reader) == (1, b"")
            await until(lambda: server.listener.connections == 2)
            for writer in writers:
                writer.close()

    run(main())


def test_a_silent_guest_is_refused(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_limits, "GUEST_SILENCE_S_MAX", 0.01)

    async def main() -> None:
        async with serving(lambda context, _: answer(context), max_connections=0) as server:
            reader, writer = await server.connect()
            assert await reader.read() == b""
            assert server.listener.limits.refused_count == 1
            writer.close()

    run(main())


def test_a_quota_is_reported_for_a_while(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_limits, "RECENT_S", 600)

    async def main() -> None:
        async with serving(lambda context, _: answer(context)) as server:
            server.listener._pause_ms_of = lambda _: 1
            reader, writer = await server.connect()
            assert await reader.read() == b""
            (refusal,) = server.listener.limits.refusals()
            assert (refusal.limit, refusal.host) == ("connection_creation_rate", "127.0.0.1")
            monkeypatch.setattr(connection_limits, "RECENT_S", 0)
            assert not server.listener.limits.refusals()
            writer.close()

    run(main())


def test_the_limit_of_open_files_is_reported_from_a_refusal_until_there_is_room() -> None:
    async def main() -> None:
        budget = ConnectionBudget(8)
        assert [budget.take(number, lambda: None) for number in range(8)].count(True) == 7
        assert budget.refusal() is None
        assert not budget.settle(7, is_node=False)
        assert budget.refusal() == (7, 7, mock.ANY)
        budget.release(0)
        assert budget.refusal() is None

    asyncio.run(main())
