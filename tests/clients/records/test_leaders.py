"""How a reader chooses between metadata of different ages, and handles leaders' responses."""

from __future__ import annotations

from types import SimpleNamespace as Fields
from typing import Any
from uuid import UUID

import pytest

from raftlog.base.codes import ApiKey, Code
from raftlog.base.ids import NO_UUID, TopicPartition
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.clients.connection.errors import ClientError, Refused
from raftlog.clients.connection.known_brokers import KnownBrokers
from raftlog.clients.connection.lookups import EARLIEST, LATEST
from raftlog.clients.records.batch_fetcher import fetcher, leaders
from raftlog.clients.records.batch_fetcher.broker_threads import Request
from raftlog.clients.records.batch_fetcher.fetcher import (
    Fetcher,
    Lost,
    Recreated,
    SuspectedTruncation,
)

KEY = TopicPartition("t", 0)
OLD = UUID(int=1)
NEW = UUID(int=2)
SESSION: Any = Fields(addresses=[("broker", 1)], known=KnownBrokers(), reach=lambda: ("broker", 1))


class Script:
    """Stands in for the links of a fetcher that is at offset 10, after a batch of `epoch`."""

    def __init__(
        self, monkeypatch: pytest.MonkeyPatch, *, epoch: int = -1, offset: int = 10
    ) -> None:
        self._open: list[Request] = []
        self._answers: list[tuple[Request, Any]] = []
        self.send = self._open.append
        self.addresses = ()
        monkeypatch.setattr(fetcher, "BrokerThreads", lambda *_: self)
        monkeypatch.setattr(leaders, "RETRY_PAUSE_S", 0)
        self.fetcher = Fetcher(SESSION, ["t"], is_committed=False, on_outage=lambda: None)
        self.fetcher.assign({KEY: (offset, epoch)}, {})
        self.fetcher.next(0)

    def receive(self, _wait_s: float) -> tuple[Request, Any] | None:
        return self._answers.pop() if self._answers else None

    def fetches(self) -> list[tuple[int, int, int]]:
        """Return the broker, its leader epoch and the offset of each open Fetch."""
        asked = (
            (each.address[1], each.fields["topics"][0]["partitions"][0])
            for each in self._open
            if each.api_key == ApiKey.FETCH
        )
        return [
            (broker, item["current_leader_epoch"], item["fetch_offset"]) for broker, item in asked
        ]

    def metadata(self, *, leader: int, epoch: int, topic_id: UUID = OLD) -> object:
        topic = Fields(
            name="t",
            topic_id=topic_id,
            error_code=0,
            partitions=[Fields(partition_index=0, leader_id=leader, leader_epoch=epoch)],
        )
        return self._answer(
            ApiKey.METADATA,
            Fields(
                brokers=[Fields(node_id=port, host="broker", port=port) for port in (1, 2)],
                topics=[topic],
            ),
        )

    def fetched(
        self,
        code: int = 0,
        *,
        top_code: int = 0,
        diverging: Fields | None = None,
        end: int = 11,
        records: bytes = b"",
    ) -> object:
        item = Fields(
            partition_index=0,
            error_code=code,
            diverging_epoch=diverging,
            records=records,
            aborted_transactions=None,
            high_watermark=end,
        )
        return self._answer(
            ApiKey.FETCH,
            Fields(
                error_code=top_code,
                session_id=0,
                throttle_time=0,
                responses=[Fields(topic="t", topic_id=None, partitions=[item])],
            ),
        )

    def listed(self, *, offset: int, epoch: int) -> object:
        item = Fields(partition_index=0, error_code=0, offset=offset, leader_epoch=epoch)
        return self._answer(
            ApiKey.LIST_OFFSETS, Fields(topics=[Fields(name="t", partitions=[item])])
        )

    def _answer(self, api_key: int, answer: Any) -> object:
        request = next(each for each in self._open if each.api_key == api_key)
        self._open.remove(request)
        self._answers.append((request, answer))
        return self.fetcher.next(0)


def test_a_deposed_leader_is_not_asked(monkeypatch: pytest.MonkeyPatch) -> None:
    script = Script(monkeypatch)
    script.metadata(leader=2, epoch=5)
    script.fetched(Code.NOT_LEADER_OR_FOLLOWER)
    script.metadata(leader=1, epoch=4)
    assert script.fetches() == []
    script.metadata(leader=1, epoch=6)
    assert script.fetches() == [(1, 6, 10)]


def test_a_deposed_leader_does_not_reset_the_offset_of_a_group(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    script = Script(monkeypatch, epoch=5)
    script.metadata(leader=1, epoch=4)
    assert script.fetched(Code.OFFSET_OUT_OF_RANGE) is None
    script.metadata(leader=2, epoch=5)
    assert script.fetches() == [(2, 5, 10)]


def test_the_epochs_and_offsets_of_a_deleted_topic_do_not_count(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    script = Script(monkeypatch)
    script.metadata(leader=1, epoch=5)
    script.fetched()
    script.fetched(Code.UNKNOWN_TOPIC_ID)
    assert script.metadata(leader=2, epoch=0, topic_id=NEW) == Recreated(KEY, 10)
    script.fetcher.seek(KEY, 0)
    script.fetcher.next(0)
    script.fetched(Code.UNKNOWN_TOPIC_ID)
    script.metadata(leader=1, epoch=5)
    assert script.fetches() == []
    script.metadata(leader=2, epoch=0, topic_id=NEW)
    assert script.fetches() == [(2, 0, 0)]


def test_epochs_are_not_used_without_topic_ids(monkeypatch: pytest.MonkeyPatch) -> None:
    script = Script(monkeypatch)
    script.metadata(leader=1, epoch=5, topic_id=NO_UUID)
    script.fetched(Code.UNKNOWN_TOPIC_OR_PARTITION)
    script.metadata(leader=2, epoch=0, topic_id=NO_UUID)
    assert script.fetches() == [(2, -1, 10)]


def test_a_lost_session_is_opened_again(monkeypatch: pytest.MonkeyPatch) -> None:
    script = Script(monkeypatch)
    script.metadata(leader=1, epoch=5)
    assert script.fetched(top_code=Code.FETCH_SESSION_ID_NOT_FOUND) is None
    assert script.fetches() == [(1, 5, 10)]


def test_a_lasting_error_of_fetches_is_raised_although_metadata_comes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    script = Script(monkeypatch)
    script.metadata(leader=1, epoch=5)
    script.fetched(top_code=Code.UNSUPPORTED_VERSION)
    monkeypatch.setattr(leaders, "DOUBT_S", 1e-9)
    script._open[:] = [Request(("broker", 1), ApiKey.METADATA, {})]
    script.metadata(leader=1, epoch=5)
    with pytest.raises(Refused):
        script.fetched(top_code=Code.UNSUPPORTED_VERSION)


def test_a_server_that_refuses_metadata_does_not_end_the_reader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(leaders, "DOUBT_S", 0)
    script = Script(monkeypatch)
    script.metadata(leader=1, epoch=5)
    for _ in range(2):
        script._answers.append(
            (Request(("broker", 2), ApiKey.METADATA, {}), ClientError("it is a controller"))
        )
        assert script.fetcher.next(0) is None


@pytest.mark.parametrize("high_watermark", [4, 11], ids="high_watermark={}".format)
def test_a_committed_epoch_does_not_move_a_group_but_is_reported_once(
    monkeypatch: pytest.MonkeyPatch, high_watermark: int
) -> None:
    script = Script(monkeypatch, epoch=0)
    script.metadata(leader=1, epoch=5)
    assert script.fetched(diverging=Fields(epoch=0, end_offset=3), end=high_watermark) is None
    assert script.fetched(Code.OFFSET_NOT_AVAILABLE) is None
    script.metadata(leader=2, epoch=6)
    assert script.fetched() == SuspectedTruncation(KEY, 10, 3)
    assert script.fetched() is None
    assert script.fetches() == [(2, 6, 10)]


def test_a_committed_offset_beyond_a_cut_log_is_only_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    script = Script(monkeypatch, epoch=0)
    script.metadata(leader=1, epoch=5)
    assert script.fetched(diverging=Fields(epoch=0, end_offset=3), end=4) is None
    assert script.fetched(Code.OFFSET_OUT_OF_RANGE) == Lost(KEY, suspected_end=3)
    assert script.fetcher.next(0) is None


@pytest.mark.parametrize("end_offset", [7, 10, 15], ids="end_offset={}".format)
def test_a_leader_that_lacks_the_committed_epoch_is_reported_without_a_place(
    monkeypatch: pytest.MonkeyPatch, end_offset: int
) -> None:
    script = Script(monkeypatch, epoch=1)
    script.metadata(leader=1, epoch=2)
    script.fetched(diverging=Fields(epoch=0, end_offset=end_offset))
    assert script.fetched() == SuspectedTruncation(KEY, 10, EARLIEST)


@pytest.mark.parametrize("end_offset", [7, 15], ids="end_offset={}".format)
def test_a_leader_that_lacks_the_epoch_of_the_last_batch_is_reported(
    monkeypatch: pytest.MonkeyPatch, end_offset: int
) -> None:
    script = Script(monkeypatch)
    script.metadata(leader=1, epoch=1)
    script.fetched(
        records=encode_batch([Record(0, 0, None, b"v")], base_offset=10, leader_epoch=1), end=12
    )
    found = script.fetched(diverging=Fields(epoch=0, end_offset=end_offset)) or script.fetched(
        end=15
    )
    assert found == (
        Lost(KEY, 7, EARLIEST) if end_offset == 7 else SuspectedTruncation(KEY, 11, EARLIEST)
    )


@pytest.mark.parametrize(
    ("epoch", "end_offset", "found"),
    [
        pytest.param(1, 3, Lost(KEY, 3, 3), id="cut-in-this-epoch"),
        pytest.param(0, 3, Lost(KEY, 3, 3), id="cut-in-an-earlier-epoch"),
        pytest.param(0, 10, None, id="ends-at-the-position"),
        pytest.param(0, 15, None, id="ends-after-the-position"),
    ],
)
def test_a_reader_that_began_at_the_end_notices_a_cut(
    monkeypatch: pytest.MonkeyPatch, epoch: int, end_offset: int, found: object
) -> None:
    script = Script(monkeypatch, offset=LATEST)
    script.metadata(leader=1, epoch=1)
    script.listed(offset=10, epoch=1)
    assert script._open[-1].fields["topics"][0]["partitions"][0]["last_fetched_epoch"] == 1
    assert script.fetched(diverging=Fields(epoch=epoch, end_offset=end_offset)) == found


def test_a_reader_without_a_record_yet_notices_a_cut(monkeypatch: pytest.MonkeyPatch) -> None:
    script = Script(monkeypatch)
    script.metadata(leader=1, epoch=1)
    script.fetched(end=10)
    assert script._open[-1].fields["topics"][0]["partitions"][0]["last_fetched_epoch"] == 1
    assert script.fetched(diverging=Fields(epoch=1, end_offset=3)) == Lost(KEY, 3, 3)
