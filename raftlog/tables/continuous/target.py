"""Writes the rows of a query into a topic, and decides where a start continues."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from raftlog.admin.queries.configs import SET, TOPIC, Change, Resource, alter_configs
from raftlog.admin.queries.groups import commits_of, delete_offsets, stable_commits_of
from raftlog.admin.queries.offsets import bounds_of
from raftlog.admin.queries.topics import create_topics
from raftlog.client.errors import (
    AlreadyExists,
    ClientError,
    InvalidArgument,
    NotAuthorized,
    NotFound,
    Unreachable,
)
from raftlog.client.session import RETRY_PAUSE_S
from raftlog.config.successors import NO_TIME_LIMIT, TIME_LIMITS
from raftlog.ids import TopicPartition
from raftlog.jobs.work import PossibleLoss
from raftlog.records.reading.reader import Events
from raftlog.records.schemas.codec import header_of
from raftlog.records.text.lines import Headers, Record
from raftlog.text.shell import shell_command

from ..client import TableClient
from ..columns import (
    OF_RECORD,
    TIMESTAMP,
    TIMESTAMP_TYPE,
    WHOLE_VALUE,
)
from ..formats.types import VALUE
from ..scan import Scanner, Topic
from ..typed_records import types_header, with_header_types
from ..writing import Rows
from . import set_aside
from .options import WINDOW_START, Options, group_of
from .output import WRITTEN_COLUMNS, BadRecord, Firsts, Output
from .position import Position, of_other_sources, position_in
from .step_header import STEP_HEADER, Tail, tail_of, windows_after
from .transactions import Transactions
from .window_index import WindowIndex
from .window_rows import WindowRows

# These headers of the source describe its own encoding.
ENCODING_HEADERS: Final = ("raftlog.", header_of("key"), header_of("value"))
TIME_TYPE: Final = "message.timestamp.type"
SIZE_LIMIT: Final = "max.message.bytes"
RETENTION: Final = "retention.ms"
# A sink that pauses for longer may miss tombstones. Kafka's default does not cover a weekend.
TOMBSTONES_MS: Final = 7 * 24 * 3600 * 1000
EARLIEST_TIME: Final = pa.scalar(1000, TIMESTAMP_TYPE)  # librdkafka can't send an earlier one.
REFRESH_S: Final = 2.0  # The job notices this soon that its bad records were deleted.


class TakenOver(ClientError):
    """Another instance of the query has fenced this one."""


class Target(Output):
    def __init__(
        self, client: TableClient, options: Options, events: Events, say: Callable[[str], None]
    ) -> None:
        assert options.target is not None
        self._name = options.target
        self._group = group_of(options.target)
        self._client = client
        self._options = options
        self._events = events
        self._say = say
        self._writer = secrets.token_hex(8)
        self._has_claimed = False
        self._set_aside = set_aside.SetAside(client, options.target, events)
        self._refresh_s = 0.0
        self._opened = ExitStack()

    def close(self) -> None:
        self._opened.close()

    # --- starting ---

    def start(self, source: Topic, fingerprint: str) -> Position | None:
        self.close()
        self._check_source(source.name)
        # This is before fencing, so that a mistaken command does not disturb the running one.
        stored = position_in(commits_of(self._client.brokers, self._group), source.name)
        if self._has_claimed and stored is not None and stored.facts.writer != self._writer:
            raise TakenOver(
                f"another instance has taken over writing {self._name}, so this one ends. "
                "Nothing is lost"
            )
        return self._continued(stored, fingerprint, self._tail().step)

    def _check_source(self, name: str) -> None:
        self._source_configs = self._client.topic_configs(name)
        if self._options.window_ms and "compact" in self._source_configs.get("cleanup.policy", ""):
            raise InvalidArgument(
                f"{name} is compacted, so a window could not be computed again from it. "
                "If it has events, copy them into another topic with a query without --window, "
                "and read that. If it has the rows of windows, add them up with an ordinary "
                "query and --latest"
            )

    def _continued(
        self, stored: Position | None, fingerprint: str, last_step: int | None
    ) -> Position | None:
        """Return the position, or None to begin at the start of the source. Raises PossibleLoss."""
        is_same = stored is not None and stored.facts.fingerprint == fingerprint
        if last_step is None:
            # The target is empty. If the query has written rows, they were deleted with the topic.
            return stored if stored is not None and is_same and not stored.facts.step else None
        delete = shell_command("raftlog", "topics", "delete", self._name)
        advice = f"Choose another target, or give up its rows with `{delete}`"
        if stored is not None and not is_same:
            raise PossibleLoss(
                f"{self._name} has the rows of another query, or of other --window, --key or "
                f"--types. {advice}"
            )
        if stored is None and not self._options.accepts_loss:
            if not last_step:  # The name may be a slip, so do not advise to delete the topic.
                advice = "Choose another target"
            again = "" if self._options.window_ms else ", which repeats rows"
            raise PossibleLoss(
                f"{self._name} has had records, but the group {self._group} has no offsets of this "
                "query: they have expired or were reset, the source was deleted and created again, "
                f"or another program has written those records. {advice}. If this query has "
                f"written them, --accept-loss reads the source again from its start{again}"
            )
        return stored

    def prepare(
        self, source: Topic, position: Position, *, is_text: bool, untyped: Collection[str]
    ) -> Position:
        self._source = source.name
        self._is_text = is_text
        self._untyped = untyped
        self._records: list[Record] = []
        self._headers: Headers = []
        configs = self._ensure_target(source)
        self._transactions = Transactions(
            self._client.session(),
            self._group,
            self._name,
            batch_bytes_max=int(configs[SIZE_LIMIT]),
            on_wait=self._events.polling,
        )
        self._opened.callback(self._transactions.close)

        # Until it was fenced, the last instance may have committed more.
        self._topic = self._settled()
        commits = stable_commits_of(self._client.brokers, self._group)
        stored = position_in(commits, source.name)
        last_step, is_intact = self._tail()
        continued = self._continued(stored, position.facts.fingerprint, last_step)
        if continued is not None and continued.facts.types != position.facts.types:
            raise Unreachable(f"another instance has just begun to write {self._name}")
        if continued is None and stored is not None and stored.facts.step and last_step is None:
            self._say(f"{self._name} is new, so the query reads {source.name} from its start")
        # An earlier query of another topic must not continue from its offsets into these rows.
        if foreign := of_other_sources(commits, source.name):
            with suppress(NotAuthorized):
                delete_offsets(self._client.brokers, self._group, foreign)
        position = (continued or position).with_facts(writer=self._writer)
        self._step = max(position.facts.step, last_step or 0)

        scanner = Scanner(self._client.session(), self._topic, self._events)
        self._opened.callback(scanner.close)
        if size_ms := self._options.window_ms:
            self._windows = WindowRows(WindowIndex(self._client, scanner, size_ms))
        self.windows_ahead = ()
        if continued is not None and self._step > continued.facts.step:
            self._note_rows_ahead(scanner, continued.facts.step)
        elif continued is not None and (last_step or 0) < self._step and is_intact:
            self._note_lost_rows()
            self._step = last_step or self._step  # The next start must not find this loss again.
        self._set_aside.begin(position.facts.run)
        self.differences = self._set_aside.differences
        return position

    def _note_lost_rows(self) -> None:
        problem = f"{self._name} has lost its newest rows, as in an unclean election or a power cut"
        if not self._options.accepts_loss:
            raise PossibleLoss(
                f"{problem}. Choose another target, or continue without them with --accept-loss"
            )
        self._say(f"{problem}; continuing after this loss")

    def _note_rows_ahead(self, scanner: Scanner, step: int) -> None:
        """Windows can be computed again, but other rows would be written twice."""
        problem = f"{self._name} has rows that are newer than the offsets, as after a restore"
        if size_ms := self._options.window_ms:
            self.windows_ahead = windows_after(step, scanner, self._topic, size_ms)
            self._say(f"{problem}; computing their windows again")
        elif self._options.accepts_loss:
            self._say(f"{problem}; continuing, which may repeat them")
        else:
            raise PossibleLoss(
                f"{problem} or a failover. --accept-loss continues, and may repeat them"
            )

    def _tail(self) -> Tail:
        return tail_of(self._client, self._name, self._events)

    def _ensure_target(self, source: Topic) -> Mapping[str, str]:
        """Create the target if it is missing, and return its configs."""
        configs = {SIZE_LIMIT: self._source_configs[SIZE_LIMIT], TIME_TYPE: "CreateTime"}
        if self._options.window_ms:  # The timestamps may be old, so retention would delete rows.
            configs["cleanup.policy"] = "compact"
            configs["delete.retention.ms"] = str(TOMBSTONES_MS)
        elif "delete" in self._source_configs["cleanup.policy"]:
            configs[RETENTION] = self._source_configs[RETENTION]
        else:  # A source that is only compacted keeps records of any age, and so must the target.
            configs[RETENTION] = "-1"
        if self._name not in self._client.topic_names():
            self._create(self._name, len(source.offsets), configs)
            # A source may have records from the future. Kafka before 3.6 refuses these configs.
            limits = [Change(key, SET, NO_TIME_LIMIT) for key in TIME_LIMITS]
            alter_configs(self._client.brokers, {Resource(TOPIC, self._name): limits})
        found = self._client.topic_configs(self._name)
        if self._options.window_ms and found.get(TIME_TYPE) == "LogAppendTime":
            raise InvalidArgument(
                f"{self._name} has {TIME_TYPE}=LogAppendTime, but rows need their window's time"
            )
        return found

    def _create(self, name: str, partition_count: int, configs: Mapping[str, str]) -> None:
        brokers = self._client.brokers
        error = create_topics(brokers, [name], partitions=partition_count, configs=configs)[name]
        if isinstance(error, NotAuthorized):
            raise NotAuthorized(error.code, f"can't create the topic {name}: {error}")
        if error is not None and not isinstance(error, AlreadyExists):
            raise InvalidArgument(f"can't create the topic {name}: {error}")
        self._say(f"created the topic {name}")
        deadline_s = time.monotonic() + brokers.timeout_s
        while time.monotonic() < deadline_s:
            with suppress(NotFound):
                self._client.find(name)
                return
            time.sleep(RETRY_PAUSE_S)

    def _settled(self) -> Topic:
        """Return the target once all committed rows are readable. A commit returns before that."""
        brokers = self._client.brokers
        topic = self._client.find(self._name)
        keys = [TopicPartition(self._name, number) for number in topic.offsets]
        ends = bounds_of(brokers, keys, is_committed=False)
        deadline_s = time.monotonic() + brokers.timeout_s
        while any(topic.offsets[key.partition].stop < end for key, (_, end) in ends.items()):
            if time.monotonic() >= deadline_s:
                raise Unreachable(f"a transaction in {self._name} has not ended")
            self._events.polling()
            time.sleep(RETRY_PAUSE_S / 10)
            topic = self._client.find(self._name)
        return topic

    # --- writing ---

    def add(self, rows: pa.Table) -> None:
        if TIMESTAMP in rows.schema.names and rows[TIMESTAMP].type == TIMESTAMP_TYPE:
            times = pc.if_else(
                pc.less(rows[TIMESTAMP], EARLIEST_TIME), EARLIEST_TIME, rows[TIMESTAMP]
            )
            rows = rows.set_column(rows.schema.get_field_index(TIMESTAMP), TIMESTAMP, times)
        self._records += self._records_of(rows, self._options.key, WRITTEN_COLUMNS)

    def recall(self, starts_ms: Collection[int]) -> dict[int, Firsts]:
        self._check_source(self._source)  # Its configs may have changed since the start.
        return self._windows.recall(self._settled(), starts_ms)

    def replace(self, start_ms: int, rows: pa.Table, firsts: Firsts) -> int:
        records = list(self._records_of(rows, (WINDOW_START, *self._options.key), ()))
        self._records += self._windows.changes(start_ms, records, firsts)
        return self._windows.size_bytes(start_ms)

    def forget(self, start_ms: int) -> None:
        self._windows.forget(start_ms)

    def _records_of(
        self, rows: pa.Table, key: Sequence[str], own: Collection[str]
    ) -> Iterator[Record]:
        """Yield the records for rows.

        `own` names the columns such as `_key` that become parts of a record. The others that every
        topic has are left out.
        """
        if not len(rows):
            return
        names = [name for name in rows.schema.names if name not in OF_RECORD]
        is_whole = (
            self._is_text and names == [VALUE] and rows[VALUE].type in (pa.string(), pa.binary())
        )
        rows = rows.select([name for name in rows.schema.names if name in (*names, *key, *own)])
        if not is_whole:
            rows = with_header_types(rows)
            self._headers = self._headers or [types_header(rows.schema, self._untyped)]
        else:
            field = rows.schema.field(VALUE).with_metadata({WHOLE_VALUE: "true"})
            rows = rows.set_column(rows.schema.get_field_index(VALUE), field, rows[VALUE])
        key_column = key[0] if len(key) == 1 else key or None
        for record in Rows(rows.to_reader(), key_column, warn=self._events.warn).records():
            if record.headers:
                kept = [each for each in record.headers if not each[0].startswith(ENCODING_HEADERS)]
                yield record._replace(headers=kept)
            else:
                yield record

    def commit(self, position: Position, bad: Sequence[BadRecord]) -> None:
        records = self._records
        self._records = []
        if bad:
            self._set_aside.refresh()
        if bad and not self._set_aside.exists:
            size_limit = min(2 * int(self._source_configs[SIZE_LIMIT]), 2**31 - 1)
            self._create(self._set_aside.topic, 1, {SIZE_LIMIT: str(size_limit)})
            self._set_aside.refresh()

        if records:
            self._step += 1
        headers = [*self._headers, (STEP_HEADER, b"%d" % self._step)]
        self._transactions.send(self._name, records, headers)
        self._transactions.send(self._set_aside.topic, self._set_aside.records_of(bad), [])
        # librdkafka finds a topic by its name, but a new topic of that name needs all rows.
        found = self._client.find(self._name) if records else self._topic
        if found.id != self._topic.id:
            raise Unreachable(f"{self._name} was deleted")
        if len(found.offsets) != len(self._topic.offsets):  # The next start finds each key again.
            raise Unreachable(f"{self._name} has new partitions")
        self._transactions.commit(position.with_facts(step=self._step).commits(self._source))
        self._has_claimed = True
        if bad:
            self._set_aside.note_commit(bad)
        self.differences = self._set_aside.differences

    def refresh(self) -> None:
        if self.differences and time.monotonic() >= self._refresh_s:
            self._refresh_s = time.monotonic() + REFRESH_S
            self._set_aside.refresh()
            self.differences = self._set_aside.differences
