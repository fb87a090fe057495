"""`Admin`'s methods for records: write them to a topic, and read them."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, nullcontext
from dataclasses import dataclass, replace
from datetime import datetime
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal, TypeAlias

from raftlog.admin.arguments import Names, names_of, one_name, timestamp_of, whole_number
from raftlog.admin.checked_calls import seconds_of
from raftlog.admin.connected import Connected
from raftlog.admin.queries.offsets import OffsetChoice
from raftlog.admin.queries.partitions import Choice, choose_partitions, find_topics
from raftlog.client.errors import ClientError, Interrupted, InvalidArgument
from raftlog.client.interrupts import Interrupts
from raftlog.client.progress import OnProgress, Progress
from raftlog.client.session import Session
from raftlog.ids import TopicPartition
from raftlog.registry.embedded import EmbeddedRegistry

from .delivery_problems import ends_sending, error_of_kind
from .reading.filters import compile_filter
from .reading.open_readers import closed_at_exit
from .reading.ranges import Range, find_range
from .reading.reader import READ_COMMITTED, READ_UNCOMMITTED, Events, Reader, Selection, Tail
from .record import Record, record_of
from .record_file import RecordFile, reading
from .schemas.registry_access import open_registry
from .sending.ignored_properties import warn_for_reader
from .sending.partitioners import choose_partitioner
from .sending.placement import Placement
from .sending.producers import COMPRESSIONS, DELIVERY_TIMEOUT_S_DEFAULT, has_topic, open_producer
from .sending.sender import POLL_EVERY, Sender, TransactionalSender
from .share_groups.share_reader import ACCEPT, REJECT, RELEASE, ShareReader
from .text import lines

if TYPE_CHECKING:
    from confluent_kafka import KafkaError

    from .schemas.registry import SchemaRegistry

Decode: TypeAlias = Callable[[lines.Consumed], lines.Consumed] | None

PROGRESS_EVERY_S: Final = 1.0


@dataclass(frozen=True, kw_only=True)
class Produced:
    """What `produce` has written: the number of records, and by partition the offset after the last
    one.

    `rejected` counts the lines that went to the `rejects` of a RecordFile.
    """

    count: int
    end_offsets: Mapping[int, int]
    rejected: int = 0


class RecordAdmin(Connected):
    """Writes and reads records.

    Writing, and reading in a consumer group, need the package confluent-kafka.
    """

    _embedded: EmbeddedRegistry | None = None

    def produce(
        self,
        topic: str,
        records: Iterable[Record | bytes | str] | RecordFile,
        *,
        compression: str = "none",
        acks: Literal["all", 1, 0] = "all",
        partitioner: str | None = None,
        rate: float | None = None,
        transactional_id: str | None = None,
        transaction_size: int | None = None,
        registry: str | None = None,
        schema: str | os.PathLike[str] | None = None,
        delivery_timeout_s: float = DELIVERY_TIMEOUT_S_DEFAULT,
        progress: OnProgress | None = None,
    ) -> Produced:
        """Write records to a topic, and return when all in-sync replicas have them.

        Bytes or a string are the value of a record without a key.

        `records` may be a generator of any length, or a RecordFile. The producer is idempotent, so
        it writes no record twice and keeps their order in each partition. Keys choose partitions as
        in other programs that use librdkafka. With `partitioner="java"`, they do so as in Java's
        clients, kafka-python and aiokafka. The default is `partitioner` of the client properties,
        if they have it. `rate` limits the records per second. `acks=1` waits only for the leader,
        and `acks=0` for nothing. Both may lose records, or write them twice.

        `registry` is the URL of a schema registry, `local` for the schemas in the cluster itself,
        or `config` for schema.registry.url of the client properties. With it, values are JSON, and
        are encoded with the newest schema of the topic. So are keys if they have a schema. `schema`
        is a .avsc, .json or .proto file, which is registered for the values first.

        Raises NotFound if the topic does not exist. At the first failure, it takes no more records,
        waits for those that are on the way, and raises: the error of the cluster, Unreachable after
        `delivery_timeout_s`, or whatever `records` has raised. Records that were written by then
        stay. With a `transactional_id`, all records are one transaction instead, which a failure
        aborts. With `transaction_size`, a transaction is committed after each so many records.
        """
        if isinstance(records, (str, bytes, bytearray, memoryview, Mapping)) or not isinstance(
            records, Iterable | RecordFile
        ):
            raise InvalidArgument(
                "records must be a list, another iterable of records or a RecordFile, "
                f"not {type(records).__name__}"
            )
        if compression not in COMPRESSIONS:
            raise InvalidArgument(
                f"compression must be one of {', '.join(COMPRESSIONS)}, not {compression!r}"
            )
        if schema is not None and registry is None:
            raise InvalidArgument("a schema needs a registry")
        seconds_of(delivery_timeout_s, "delivery_timeout_s", minimum=1, maximum=1_000_000)
        if not isinstance(schema, str | os.PathLike | None):
            raise InvalidArgument(f"schema must be the path of a file, not {type(schema).__name__}")
        _check_delivery(acks, rate, transactional_id, transaction_size)
        partitioner = choose_partitioner(partitioner, self._session.properties)
        if (
            transactional_id is not None
            and isinstance(records, RecordFile)
            and records.rejects is not None
        ):
            raise InvalidArgument(
                "rejects and transactional_id exclude each other: "
                "a transaction is sent as a whole, or not at all"
            )
        self._partitions_of([one_name(topic, "topic")], None)
        session = self._brokers.live_session()
        report: OnProgress = progress or (lambda _: None)

        def warn(line: str) -> None:
            report(Progress(line))

        with (
            reading(records, warn)
            if isinstance(records, RecordFile)
            else nullcontext((_all_outgoing(records), None)) as (given, rejects)
        ):
            # It may name its topic.
            first = (
                list(islice(given, 1))
                if registry is not None and isinstance(records, RecordFile)
                else []
            )
            source = _Source(chain(first, given))
            outgoing: Iterable[lines.Record] = source
            with as_client_errors():
                if registry is not None:
                    path, refuse = (
                        None if schema is None else Path(schema),
                        None if rejects is None else rejects.add,
                    )
                    original = first[0].source if first else ""
                    outgoing = self._open_registry(registry).encode(
                        source,
                        topic,
                        path,
                        refuse,
                        argument="schema=",
                        original=original,
                        note=warn,
                        warn=warn,
                    )
                producer = open_producer(
                    session,
                    acks=str(acks),
                    compression=compression,
                    delivery_timeout_s=delivery_timeout_s,
                    transactional_id=transactional_id,
                    partitioner=partitioner,
                    warn=Events().warn,
                )
            # It makes the producer ready half a second sooner.
            has_topic(producer, topic, timeout_s=session.timeout_s)
            if isinstance(records, Placement):  # The rows of a table arrive in this form.
                outgoing = records.placed(outgoing, session, producer, topic)
            if transactional_id is None:
                sender = Sender(
                    session, producer, topic, acks=str(acks), rejects=rejects, warn=warn
                )
            else:
                sender = TransactionalSender(
                    session,
                    producer,
                    topic,
                    size=transaction_size,
                    timeout_s=delivery_timeout_s,
                    warn=warn,
                )
            source.send_with(sender, outgoing, report, rate=rate, has_rejects=rejects is not None)
        end_offsets = {} if acks == 0 else dict(sorted(sender.end_offsets.items()))
        return Produced(
            count=sender.acknowledged,
            end_offsets=end_offsets,
            rejected=0 if rejects is None else rejects.count,
        )

    def consume(
        self,
        topic: Names,
        *,
        partitions: int | Iterable[int] | None = None,
        offset: int | None = None,
        since: datetime | str | int | None = None,
        until: datetime | str | int | None = None,
        tail: int | None = None,
        count: int | None = None,
        follow: bool = False,
        key: str | bytes | None = None,
        grep: str | None = None,
        where: Names = (),
        group: str | None = None,
        share_group: str | None = None,
        acknowledge: Literal["accept", "release", "reject"] = "accept",
        read_committed: bool = False,
        registry: str | None = None,
    ) -> Generator[Record, None, None]:
        """Return an iterator over the records of topics, in the order of each partition.

        A pattern such as `"log*"` stands for its topics.

        It starts at the first record, at the time `since`, or at `offset` in each partition; -5
        means the last five records. An offset outside a partition means its start or its end. It
        ends where the partitions ended when this method was called, before the time `until`, or
        after `count` records. With `follow` it waits for new records instead, also while the
        cluster can't be reached. `tail` selects the newest records of all partitions together,
        sorted by time.

        `key`, the regular expression `grep` for the value, and conditions for fields of JSON values
        such as `where="amount>400"` select records. `count` and `tail` count only the selected
        ones.

        With `group`, it joins this consumer group, starts at its offsets or else at the first
        record, and ends when it has caught up. A record is committed only after the caller has
        asked for the next one, so the record at which a loop fails or breaks is delivered again.
        Records that the filters leave out are committed, too. With `share_group`, records get the
        answer `acknowledge` in the same way, and the iterator ends when none has come for
        `timeout_s`, or for 15 s at first. After a crash, more records may come again. A release
        uses up one of a record's deliveries. Without `follow`, it then ends after one fetch, which
        may not have all records. It raises ClientError if the loop is so slow that the locks of a
        fetch run out. A RuntimeWarning reports an acknowledgement that fails otherwise, and a group
        whose offset is no longer in its partition.

        The memory that it needs does not grow with the topic. To free its connections and leave its
        group before the end, call its `close`. `read_committed` leaves out the records of open and
        aborted transactions. With a `registry` (see `produce`), keys and values that have a schema
        are converted to JSON.

        Raises NotFound at once. The iterator raises ClientError if records can't be decoded, and
        Unreachable if none arrives for 30 s before the end. Without a group, it also raises
        ClientError if records are deleted before it has read them, or their topic is created again.
        A compressed batch may have 100 MB when it is unpacked; a larger one raises ClientError.
        """
        places = {
            "partitions": partitions,
            "offset": offset,
            "since": since,
            "until": until,
            "tail": tail,
        }
        conditions = names_of(where, "condition")
        choices = {
            "key": key,
            "grep": grep,
            "where": conditions or None,
            "read_committed": read_committed or None,
            "group": group,
        }
        _exclude("offset", offset, since=since, tail=tail)
        _exclude("tail", tail, since=since, count=count)
        _exclude("until", until, follow=follow or None)
        _exclude("group", group, **places)
        _exclude("share_group", share_group, **places, **choices)
        if any(name is not None and not one_name(name, "group") for name in (group, share_group)):
            raise InvalidArgument("the name of the group must not be empty")
        if acknowledge not in (ACCEPT, RELEASE, REJECT) or (
            acknowledge != ACCEPT and share_group is None
        ):
            raise InvalidArgument(
                "acknowledge needs share_group, and must be accept, release or reject, "
                f"not {acknowledge!r}"
            )
        if not (isinstance(key, str | bytes | None) and isinstance(grep, str | None)):
            raise InvalidArgument("key must be a string or bytes, and grep must be a string")
        first = 0 if offset is None else whole_number(offset, "offset", minimum=-(2**63))
        start = (
            OffsetChoice(to_offset=first)
            if since is None
            else OffsetChoice(time_ms=timestamp_of(since, "since"))
        )
        until_ms = None if until is None else timestamp_of(until, "until")
        last = max(0, -first) if tail is None else whole_number(tail, "tail", minimum=1)
        selection = Selection(
            is_wanted=compile_filter(key=key, grep=grep, where=conditions, is_library=True),
            count=None if count is None else whole_number(count, "count", minimum=0),
            follow=follow,
        )
        topics = find_topics(self._brokers, names_of(topic, "topic"))
        if not topics:
            raise InvalidArgument("name at least one topic")
        chosen = self._partitions_of(topics, partitions)
        session = self._brokers.live_session()
        warn_for_reader(session.properties, Events().warn)
        with as_client_errors():
            decode: Decode = (
                self._open_registry(registry).decoder(topics)
                if registry is not None
                else _without_schema
                if conditions
                else None
            )
        if (
            decode is not None
            and registry is not None
            and (key is not None or grep is not None or conditions)
        ):
            decode = _strict(decode)
        if share_group is not None:
            return closed_at_exit(
                _read_shared(session, topics, share_group, selection, acknowledge, decode)
            )
        is_alone = group is None
        wanted = find_range(
            self._brokers,
            chosen,
            start=start if is_alone else None,
            until_ms=until_ms,
            last=last,
            is_committed=read_committed,
            ends_now=is_alone and not follow,
        )
        isolation = READ_COMMITTED if read_committed else READ_UNCOMMITTED
        return closed_at_exit(
            _read(
                session,
                topics,
                wanted,
                selection,
                isolation,
                decode,
                group=group,
                is_tail=tail is not None,
            )
        )

    def close(self) -> None:
        """Close all connections. A later call opens new ones."""
        embedded = self._embedded
        self._embedded = None
        if embedded is not None:
            embedded.close()
        super().close()

    def _partitions_of(
        self, topics: Sequence[str], numbers: int | Iterable[int] | None
    ) -> list[TopicPartition]:
        given = numbers if isinstance(numbers, Iterable) else [numbers]
        chosen = (
            None
            if numbers is None
            else tuple(whole_number(number, "a partition", minimum=0) for number in given)
        )
        return choose_partitions(
            self._brokers.retry(lambda: self._brokers.metadata(topics)),
            [Choice(topic, chosen) for topic in topics],
        )

    def _open_registry(self, url: str) -> SchemaRegistry:
        def start(session: Session) -> str:
            self._embedded = self._embedded or EmbeddedRegistry(session)
            return self._embedded.url

        return open_registry(self._brokers.live_session(), one_name(url, "registry"), start=start)


def _exclude(name: str, value: object, **others: object) -> None:
    """Raise InvalidArgument if an argument is given together with one of the others."""
    for other, given in others.items():
        if value is not None and given is not None:
            raise InvalidArgument(f"{name} and {other} exclude each other")


def _check_delivery(
    acks: object, rate: object, transactional_id: str | None, transaction_size: int | None
) -> None:
    """Raises InvalidArgument."""
    if repr(acks) not in ("'all'", "1", "0"):
        raise InvalidArgument(f'acks must be "all", 1 or 0, not {acks!r}')
    if rate is not None and (
        isinstance(rate, bool) or not isinstance(rate, int | float) or not 0.001 <= rate <= 1e12
    ):
        raise InvalidArgument(
            f"rate must be a number of records per second from 0.001 to 1e12, not {rate!r}"
        )
    if transaction_size is not None:
        whole_number(transaction_size, "transaction_size", minimum=1)
    if transactional_id is None:
        if transaction_size is not None:
            raise InvalidArgument("transaction_size needs a transactional_id")
    elif not one_name(transactional_id, "transactional id"):
        raise InvalidArgument("the transactional id must not be empty")
    elif acks != "all":
        raise InvalidArgument('a transactional_id needs acks="all"')


class _Source:
    """The caller's records.

    It keeps the exception that ends them, so that the sender can finish first and the caller gets
    it unchanged.
    """

    def __init__(self, records: Iterable[lines.Record]) -> None:
        self._records = records
        self._raised: Exception | None = None

    def __iter__(self) -> Iterator[lines.Record]:
        try:
            yield from self._records
        except Exception as error:
            self._raised = error
            raise ClientError(str(error)) from None

    def send_with(
        self,
        sender: Sender,
        records: Iterable[lines.Record],
        report: OnProgress,
        *,
        rate: float | None,
        has_rejects: bool,
    ) -> None:
        """Send `records`, which are made from this source, until the first failure.

        Then raise it. A rejected record is no failure.
        """
        reported_s = time.monotonic()

        def refresh() -> None:
            nonlocal reported_s
            if time.monotonic() - reported_s >= PROGRESS_EVERY_S:
                reported_s = time.monotonic()
                report(Progress(sender.counts, completed=sender.acknowledged))

        def failure() -> KafkaError | None:
            error = sender.first_error
            return None if has_rejects and error is not None and not ends_sending(error) else error

        def until_refused() -> Iterator[lines.Record]:
            for record in records:
                yield record
                if sender.first_error is not None and failure() is not None:
                    raise ClientError("a record was refused")

        # A KeyboardInterrupt inside librdkafka's callbacks would become a SystemError.
        sender.interrupts = Interrupts(is_library=True)
        with sender.interrupts:
            problem = sender.send_all(
                until_refused(), rate=rate, poll_every=POLL_EVERY, refresh=refresh
            )
        if isinstance(problem, Interrupted):
            raise KeyboardInterrupt
        outcome = sender.counts if sender.committed is None else sender.outcome
        if (error := failure()) is not None:
            raise error_of_kind(error, f"{sender.why_refused(error)}; {outcome}") from self._raised
        if self._raised is not None:
            self._raised.add_note(outcome)
            raise self._raised
        if problem is not None:
            raise problem
        report(Progress(sender.counts, completed=sender.acknowledged, total=sender.sent))


def _all_outgoing(records: Iterable[object]) -> Iterator[lines.Record]:
    for number, record in enumerate(records, 1):
        yield _outgoing(record, number)


def _outgoing(record: object, number: int) -> lines.Record:
    if isinstance(record, lines.Record):  # The rows of a table arrive in this form.
        return record
    if isinstance(record, (bytes, bytearray, memoryview, str)):
        record = Record(record)
    if not isinstance(record, Record):
        raise InvalidArgument(
            f"record {number} must be a Record, bytes or a string, not {type(record).__name__}"
        )
    if record.timestamp_ms is not None and record.timestamp_ms <= lines.NOW:
        raise InvalidArgument(
            f"record {number}: librdkafka can't send the timestamp {record.timestamp_ms}"
        )
    if any("\0" in name for name, _ in record.headers):
        raise InvalidArgument(
            f"record {number}: librdkafka can't send a header with a zero byte in its name"
        )
    partition = lines.ANY_PARTITION if record.partition is None else record.partition
    return lines.Record(
        record.key, record.value, list(record.headers), partition, record.timestamp_ms or lines.NOW
    )


def _read(
    session: Session,
    topics: Sequence[str],
    wanted: Range,
    selection: Selection,
    isolation: str,
    decode: Decode,
    *,
    group: str | None,
    is_tail: bool,
) -> Generator[Record, None, None]:
    with as_client_errors():
        reader = Reader(
            session, topics, events=Events(), group=group, isolation=isolation, decode=decode
        )
    with closing(reader):
        if group is not None:
            yield from _read_as_member(reader, group, selection)
        elif is_tail:
            yield from _decoded(reader.newest(selection, Tail(wanted.bounds, wanted.last)))
        else:
            reader.seek(wanted)
            yield from _decoded(reader.records(selection))


def _read_as_member(reader: Reader, group: str, selection: Selection) -> Iterator[Record]:
    """Take one record at a time.

    A slow caller would be removed from the group before the end of a batch, and would never commit.
    """
    from confluent_kafka import KafkaException

    try:
        reader.subscribe()
        yield from _decoded(reader.records(replace(selection, batch_max=1)))
    except KafkaException as error:
        raise error_of_kind(error.args[0], f"group {group}: {error.args[0].str()}") from None


def _read_shared(
    session: Session,
    topics: Sequence[str],
    group: str,
    selection: Selection,
    answer: str,
    decode: Decode,
) -> Generator[Record, None, None]:
    with as_client_errors():
        reader = ShareReader(session, topics, group, events=Events(), decode=decode)
    with closing(reader):
        yield from _decoded(
            reader.records(
                answer=answer,
                count=selection.count,
                follow=selection.follow,
                may_repeat=selection.follow,
            )
        )


def _decoded(records: Generator[lines.Consumed]) -> Iterator[Record]:
    """Yield the records in their public form."""
    with closing(records):
        yield from (record_of(_checked(found)) for found in records)


def _checked(found: lines.Consumed) -> lines.Consumed:
    """Raise ClientError for a record that its schema could not decode."""
    if found.key_problem or found.value_problem or found.plain:
        problem = (
            found.key_problem
            or found.value_problem
            or f"the {found.plain[0]} was not written with a schema registry"
        )
        raise ClientError(f"{found.topic}-{found.partition}, offset {found.offset}: {problem}")
    return found


def _strict(decode: Callable[[lines.Consumed], lines.Consumed]) -> Decode:
    """Check records before a filter.

    It would otherwise leave out those that can't be decoded, and a group would commit them.
    """
    return lambda record: _checked(decode(record))


def _without_schema(record: lines.Consumed) -> lines.Consumed:
    """Raise ClientError for a value that begins with the id of a schema: no condition would ever
    match it.
    """
    if record.value is not None and len(record.value) > 5 and record.value[0] == 0:
        raise ClientError(
            f"{record.topic}-{record.partition}, offset {record.offset}: "
            "the value seems to have a schema, so where needs registry"
        )
    return record


@contextmanager
def as_client_errors() -> Iterator[None]:
    """A missing package and a registry that can't start raise the errors of nodes."""
    from raftlog.errors import RaftlogError

    try:
        yield
    except RaftlogError as error:
        raise ClientError(str(error)) from None
