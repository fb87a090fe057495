"""The topic of the records that the result lacks. They are open until they are dismissed.

Each has the key, value, headers and time of the original, so that it can be sent again. Its reason
is in the header REASON_HEADER.
The topic outlives a deleted target, so RUN_HEADER tells which records the present one lacks.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from contextlib import closing
from typing import Final

from raftlog.base.text.display import counted
from raftlog.clients.connection.errors import InvalidArgument, NotAuthorized, NotFound
from raftlog.clients.records.record_reader.reader import Events
from raftlog.clients.records.text.record_types import ANY_PARTITION, NOW, Record
from raftlog.pipelines.job_state.bad_records import BadRecords, table_id_of
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.origin import last_headers
from raftlog.pipelines.tables.scan import Scanner

from .options import errors_topic_of
from .output import BadRecord, without_values

REASON_HEADER: Final = "raftlog.error"
RUN_HEADER: Final = "raftlog.run"
AGE_LIMIT: Final = "message.timestamp.before.max.ms"
RECENT_MAX: Final = 200_000  # After a failover, so many records are not set aside a second time.


class SetAside:
    """Counts those records. All methods raise ClientError."""

    def __init__(self, client: TableClient, target: str, events: Events) -> None:
        self.topic = errors_topic_of(target)
        self.exists = False
        self._client = client
        self._target = target
        self._events = events
        self._run = b""
        self._age_ms_max = 0  # The topic would refuse or delete a record with an older time.
        self._count = 0
        self._last_reason = ""
        self._has_several_reasons = False
        self._recent: set[int] = set()  # The hashes of the last records at the last count.
        self._counted: object = None  # The topic's id and first offsets at the last count.

    @property
    def problems(self) -> list[Problem]:
        if not self._count:
            return []
        place, _, why = self._last_reason.partition(": ")
        reason = (
            f"it lacks {counted(self._count, 'record')}, which {self.topic} has. The last one is "
            f"{place}: {without_values(why)}. "
        )
        if self._count > 1 and not self._has_several_reasons:
            reason += "All have this reason. "
        reason += f"Its header {REASON_HEADER} has the details"
        # A commit does not learn its offsets, so the records are numbered. The numbers hold until
        # the topic's start moves, and that changes the id.
        numbers = {0: range(self._count)}
        problem = BadRecords(
            Cause.BAD_RECORDS,
            self._target,
            reason,
            {"records": self._count},
            table_id=table_id_of(self._run, self._counted),
            stored=numbers,
            unresolved=numbers,
            wrong=numbers,
        )
        return [problem]

    def begin(self, run: str) -> None:
        """Count the records of this run of the query."""
        self._run = run.encode()
        self._counted = None
        self.refresh()

    def refresh(self) -> None:
        """Count again if the user or retention has deleted records."""
        try:
            topic = self._client.find(self.topic)
        except NotFound, NotAuthorized:
            self.exists = False
            self._count = 0
            self._last_reason = ""
            self._has_several_reasons = False
            return
        self.exists = True
        state = str(topic.id), sorted((n, each.start) for n, each in topic.offsets.items())
        if state == self._counted:
            return
        configs = self._client.topic_configs(self.topic)
        is_kept = configs.get("retention.ms") == "-1"
        self._age_ms_max = int(configs.get(AGE_LIMIT, 0)) // 2 if is_kept else 0
        count = 0
        self._last_reason = ""
        self._has_several_reasons = False
        recent: deque[int] = deque(maxlen=RECENT_MAX)
        with closing(Scanner(self._client.session(), topic, self._events)) as scanner:
            for raw, _ in scanner.chunks(topic.offsets):
                runs = last_headers(raw, RUN_HEADER)
                for run, reason, value in zip(
                    runs, last_headers(raw, REASON_HEADER), raw["value"].to_pylist(), strict=True
                ):
                    if reason is None:  # A user who deletes the topic would lose them.
                        raise InvalidArgument(
                            f"{self.topic} has records of another program, but the query would "
                            "write its bad records there; choose another target"
                        )
                    if run == self._run:
                        count += 1
                        self._note_reason(reason.decode(errors="replace"))
                        recent.append(hash((self._last_reason, value)))
        self._recent = set(recent)
        self._count = count
        self._counted = state

    def unwritten(self, bad: Sequence[BadRecord]) -> list[BadRecord]:
        """Return the records that the topic lacks. Each reason names a partition and an offset."""
        recent = self._recent if self.exists else ()
        return [each for each in bad if hash((each.reason, each.value)) not in recent]

    def note_commit(self, bad: Sequence[BadRecord]) -> None:
        self._count += len(bad)
        for record in bad:
            self._note_reason(record.reason)

    def _note_reason(self, reason: str) -> None:
        if self._last_reason and not self._has_several_reasons:
            kinds = {
                without_values(each.partition(": ")[2]) for each in (self._last_reason, reason)
            }
            self._has_several_reasons = len(kinds) > 1
        self._last_reason = reason

    def records_of(self, bad: Sequence[BadRecord]) -> list[Record]:
        now_ms = int(time.time() * 1000)
        oldest_ms = max(now_ms - self._age_ms_max, 0)
        return [
            Record(
                key,
                value,
                [
                    *headers,
                    (REASON_HEADER, reason.encode(errors="replace")),
                    (RUN_HEADER, self._run),
                ],
                ANY_PARTITION,
                time_ms if oldest_ms < time_ms <= now_ms else NOW,
                b"",
            )
            for key, value, headers, reason, time_ms in bad
        ]
