"""A follower does not treat an error of its leader as its own."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest

from raftlog.base.errors import ErrorCode
from raftlog.node.broker.replication.follower.leader_responses import LeaderResponses


@pytest.mark.parametrize(
    "code",
    [ErrorCode.kafka_storage_error, ErrorCode.not_leader_or_follower],
    ids=lambda code: code.name,
)
def test_a_follower_backs_off_if_the_leader_can_not_name_its_offsets(code: ErrorCode) -> None:
    fetcher = mock.Mock()
    followed = mock.Mock()
    peer = mock.AsyncMock()
    on_storage_error = mock.Mock()
    peer.request.return_value = SimpleNamespace(
        topics=[SimpleNamespace(partitions=[SimpleNamespace(error_code=code)])]
    )
    responses = LeaderResponses(
        mock.Mock(),
        fetcher,
        mock.Mock(),
        mock.Mock(),
        own_id=2,
        leader=1,
        on_storage_error=on_storage_error,
    )
    responses.take(peer, followed, SimpleNamespace(error_code=ErrorCode.offset_out_of_range))
    asyncio.run(fetcher.spawn.call_args.args[0])
    on_storage_error.assert_not_called()
    fetcher.back_off.assert_called_once_with(followed)
