"""Keeps the locks of waiting jobs for one move. A job whose lock is lost would be copied twice."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final

from raftlog.base.codes import ApiKey, Code
from raftlog.base.ids import NO_LEADER_EPOCH, TopicPartition
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, NotFound
from raftlog.clients.connection.wire import check
from raftlog.clients.records.batch_fetcher.single_fetch import PARTITION_BYTES_MAX
from raftlog.clients.records.share_groups.acquired import Acknowledgement, Acquired
from raftlog.clients.records.share_groups.share_membership import SharePlace
from raftlog.clients.records.share_groups.share_sessions import (
    FINAL_EPOCH,
    RECORD_LIMIT,
    Claim,
    by_topic,
    claim_fields,
)

KEEP_S: Final = 0.5  # How often to renew. It must be well below the brokers' RESERVE_MS.


class MoveSession:
    """A share session with the leader of one partition. Its methods raise ClientError."""

    def __init__(self, brokers: Brokers, ids: Mapping[str, str], key: TopicPartition) -> None:
        self._brokers = brokers
        self._ids = ids
        self._key = key
        self._place, self._leader_id = self._find_leader()
        self._epoch = 0
        self._claims: list[Claim] = []  # Empty if the leader grants none.
        self._needs_claim = False
        self._lost: set[int] = set()

    def fetch(self, *, count: int, wait_ms: int) -> Acquired | None:
        fields = {
            "may_reclaim": True,
            "max_wait": wait_ms,
            "min_bytes": 1,
            "max_bytes": PARTITION_BYTES_MAX,
            "max_records": count,
            "batch_size": count,
            "share_acquire_mode": RECORD_LIMIT,
            "topics": by_topic({self._place: ()}),
            "forgotten_topics_data": [],
        }
        item = self._ask(ApiKey.SHARE_FETCH, fields)
        if item is None or not item.acquired_records:
            return None
        self._claims = []
        self._lost = set()
        if item.log_epoch != NO_LEADER_EPOCH:
            self._claims = [
                Claim(offset, each.delivery_count, item.log_epoch)
                for each in item.acquired_records
                for offset in range(each.first_offset, each.last_offset + 1)
            ]
        ranges = sorted((each.first_offset, each.last_offset + 1) for each in item.acquired_records)
        return Acquired(self._key, bytes(item.records or b""), ranges)

    @contextmanager
    def renewing(self, renewals: Sequence[Acknowledgement]) -> Iterator[None]:
        """Keep the locks in a thread. The block must not use this session's connections."""
        ended = threading.Event()

        def keep() -> None:
            while not ended.wait(KEEP_S):
                with suppress(ClientError):
                    self._acknowledge(renewals, is_renewal=True)

        thread = threading.Thread(target=keep, name="raftlog-later", daemon=True)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()

    def finish(self, ends: Sequence[Acknowledgement], pause: Callable[[ClientError], bool]) -> None:
        """Acknowledge the jobs. Keep trying as long as their locks may be reclaimed."""
        while True:
            try:
                self._acknowledge(ends, is_renewal=False)
            except ClientError as error:
                if not self._claims or isinstance(error, NotFound) or not pause(error):
                    raise
            else:
                return

    def close(self) -> None:
        self._epoch = FINAL_EPOCH
        self._ask(ApiKey.SHARE_ACKNOWLEDGE, {"is_renew_ack": False, "topics": []})

    def _acknowledge(self, ranges: Sequence[Acknowledgement], *, is_renewal: bool) -> None:
        if self._needs_claim:
            self._claim()
        if self._lost:  # One lost lock would fail the whole request.
            ranges = [
                Acknowledgement(offset, offset + 1, each.kind)
                for each in ranges
                for offset in range(each.first, each.end)
                if offset not in self._lost
            ]
        self._needs_claim = bool(self._claims)
        if ranges:
            fields = {"is_renew_ack": is_renewal, "topics": by_topic({self._place: ranges})}
            self._ask(ApiKey.SHARE_ACKNOWLEDGE, fields)
        self._needs_claim = False

    def _claim(self) -> None:
        place, leader_id = self._find_leader()
        if place != self._place:
            raise NotFound(Code.UNKNOWN_TOPIC_OR_PARTITION, f"topic {self._key.topic} was deleted")
        if leader_id != self._leader_id:
            self._leader_id = leader_id
            self._epoch = 0
        item = self._ask(ApiKey.SHARE_FETCH, claim_fields({place: self._claims}))
        granted = set() if item is None else {each.first_offset for each in item.acquired_records}
        self._lost = {each.offset for each in self._claims} - granted

    def _find_leader(self) -> tuple[SharePlace, int]:
        key = self._key
        (topic,) = self._brokers.metadata([key.topic]).topics
        check(topic.error_code, about=f"topic {key.topic}")
        for partition in topic.partitions:
            if partition.partition_index == key.partition:
                check(partition.error_code, about=key)
                return (topic.topic_id, key.partition), partition.leader_id
        raise NotFound(Code.UNKNOWN_TOPIC_OR_PARTITION, f"no such partition: {key}")

    def _ask(self, api_key: int, fields: Mapping[str, Any]) -> Any:
        """Return the answer for the partition, or None if the leader gives none."""
        epoch = self._epoch
        self._epoch = 0  # After a failure, the next request opens a new session.
        request = {**self._ids, "share_session_epoch": epoch, **fields}
        answer = self._brokers.ask(api_key, request, node_id=self._leader_id)
        about = f"topic {self._key.topic}"
        check(answer.error_code, answer.error_message, about=about)
        self._epoch = epoch + 1
        item = next((item for topic in answer.responses for item in topic.partitions), None)
        if item is not None:
            check(item.error_code, item.error_message, about=about)
        return item
