"""`Admin`'s methods for records: write them to a topic, and read them.

They share their steps with the commands: see producing.py and consuming.py.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import (
    AbstractContextManager,
    ExitStack,
    closing,
    contextmanager,
    nullcontext,
    suppress,
)
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal

from raftlog.base.system.clocks import monotonic_s
from raftlog.base.text.spelling import as_keyword
from raftlog.clients.admin.arguments import Names, names_of, one_name
from raftlog.clients.admin.checked_calls import seconds_of
from raftlog.clients.admin.connected import Connected
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.deadlines import TimeLimit
from raftlog.clients.connection.errors import (
    ClientError,
    Interrupted,
    InvalidArgument,
    Refused,
    as_client_errors,
)
from raftlog.clients.connection.interrupts import Interrupts
from raftlog.clients.connection.program_warnings import warn_program
from raftlog.clients.connection.progress import OnProgress, Progress
from raftlog.clients.connection.session import Session
from raftlog.clients.records.librdkafka_producer.expiry import ExpiryWatch

from .consuming import LIBRARY, ConsumeOptions, Consumption, Decode
from .delivery_problems import ends_sending, error_of_kind
from .kept_producers import KeptProducers
from .kept_schemas import KeptSchemas
from .librdkafka_producer.partitioners import named_partitioner
from .librdkafka_producer.placement import Placement, TableRecords, with_whole_keys
from .librdkafka_producer.producers import DELIVERY_TIMEOUT_S_DEFAULT
from .librdkafka_producer.sender import POLL_EVERY, Sender, skip_advice
from .librdkafka_producer.topic_partitioner import TopicPartitioner
from .librdkafka_producer.topics import Topic
from .producing import ProduceOptions, with_original_topic
from .record import ConsumedRecord, Record, Structured, record_of
from .record_file import RecordFile, check_file, expiry_check, plain_check, reading
from .record_reader.iterator import RecordIterator
from .record_reader.reader import Events
from .schemas.registry_access import NO_REGISTRY, open_registry
from .shared_producer.lists import PART_RECORDS_MAX, ListSender
from .shared_producer.outgoing import Conversion, import_encoders
from .shared_producer.publisher import RECENT_S, Call, Publisher
from .shared_producer.turns import Turn
from .shared_producer.waiting import Blocking, InLoop, may_block, run_blocking
from .text import record_types
from .text.rejects import Rejects

if TYPE_CHECKING:
    from confluent_kafka import KafkaError

    from .schemas.registry import SchemaRegistry

OPTIONS_MAX: Final = 1000
PROGRESS_EVERY_S: Final = 1.0


@dataclass(frozen=True, kw_only=True)
class Produced:
    """The result of `produce`.

    `count` is the number of records that were written. `end_offsets` has, for each partition, the
    offset after the last one. A partition is missing if that offset was lost in a broker's failure.
    `rejected` counts the lines that went to the `rejects` of a RecordFile.
    """

    count: int
    end_offsets: Mapping[int, int]
    rejected: int = 0


class RecordAdmin(Connected):
    """Writes and reads records.

    Writing, and reading in a consumer group, need the package confluent-kafka.
    """

    def _use(self, session: Session, brokers: Brokers | None = None) -> None:
        super()._use(session, brokers)
        self._producers = KeptProducers()
        self._publisher = Publisher(self._brokers, _warn)
        self._known_options: dict[tuple[object, ...], ProduceOptions] = {}
        self._expiry_watch = ExpiryWatch()
        # A forked child must neither use nor close the connections and threads of its parent.
        self._schemas_by_process: dict[int, KeptSchemas] = {}

    @property
    def _schemas(self) -> KeptSchemas:
        return self._schemas_by_process.setdefault(os.getpid(), KeptSchemas())

    def produce(
        self,
        topic: str,
        records: Iterable[Record | bytes | str | Structured] | RecordFile,
        *,
        compression: str = "none",
        acks: Literal["all", 1, 0] = "all",
        partitioner: str | None = None,
        rate: float | None = None,
        transactional_id: str | None = None,
        transaction_size: int | None = None,
        registry: str | None = None,
        schema: str | os.PathLike[str] | None = None,
        delivery_timeout_s: float | None = None,
        progress: OnProgress | None = None,
    ) -> Produced:
        """Write records to a topic, and return when all in-sync replicas have them.

        The producer is idempotent, so it writes no record twice and keeps their order in each
        partition. It is kept for later calls until `close`, unless it is transactional. Calls that
        run at the same time share batches if their records are short lists. Each has its own
        result, and a bad record fails no other call.

        At the first failure, it takes no more records, waits for those that are in flight, and
        raises. Records that were written by then stay, unless their transaction is aborted. An
        exception from `records` ends the call in the same way, and is raised unchanged.

        Records that are already older than the topic's retention cause a warning, at most once a
        minute for each topic. Without `progress`, it is a RuntimeWarning. It is never raised.

        Args:
            topic: The name of an existing topic.
            records: A list, a generator of any length, or a RecordFile. An item that is not a
                `Record` is the value of a record without a key. A record that was read from a topic
                keeps its partition if this topic has it. Otherwise its key chooses one. So does
                the key of a worker's job, if this topic has more partitions than the job's.
            compression: `none`, `gzip`, `snappy`, `lz4` or `zstd`.
            acks: 1 waits only for the leader, and 0 for nothing. Both may lose records, or write
                them twice.
            partitioner: How keys choose partitions. With `java`, they do so as in Java's clients,
                kafka-python and aiokafka. The default is `partitioner` of the client properties.
                Without that, it is the one that explains the topic's recent keys, or librdkafka's.
                If that would split a key, the record is refused until you name one.
            rate: The most records to send in a second.
            transactional_id: Send all records in one transaction, which a failure aborts.
            transaction_size: Commit a transaction each time that it has this many records.
            registry: The URL of a schema registry, `local` for the schemas in the cluster itself,
                or `config` for schema.registry.url of the client properties. With it, values are
                JSON, and are encoded with the newest schema of the topic. So are keys if they have
                a schema. A new version is used at once if the registry stores it in this cluster's
                topic `_schemas`, and the user may describe that. Otherwise, records that fit the
                previous version get it within a second. A RecordFile of plain text is refused
                for a topic with a schema, unless this is `none`.
            schema: A .avsc, .json or .proto file, which is registered for the values first.
            delivery_timeout_s: How long the call may wait in all: for the cluster, the registry and
                the acknowledgements. It keeps trying for that long. The time that `records` takes
                does not count, but no record waits longer. Without it, the call waits `timeout_s`
                for the cluster, and 120 s for each acknowledgement.
            progress: Receives the counts while records are sent, and warnings.

        Raises:
            InvalidArgument: An argument or a record is not valid.
            NotFound: The topic does not exist.
            Unreachable: A record was not acknowledged within `delivery_timeout_s`.
            ClientError: The cluster has refused a record, or a record does not fit its schema.
        """
        if type(records) is not list:
            _check_iterable(records)
        options = self._options(
            topic, compression, acks, partitioner, registry, schema, delivery_timeout_s
        )
        is_plain = transactional_id is None and transaction_size is None and rate is None
        is_short = isinstance(records, (list, tuple)) and len(records) <= PART_RECORDS_MAX
        if is_plain and is_short and progress is None and may_block():
            call = Call(self._publisher, options, Blocking(), delivery_timeout_s)
            return run_blocking(self._produce_shared(call, records))

        _check_rate(rate)
        options = replace(
            options,
            transactional_id=transactional_id,
            transaction_size=transaction_size,
            has_rejects=isinstance(records, RecordFile) and records.rejects is not None,
        )
        options.check(self._session)
        limit = TimeLimit(delivery_timeout_s or math.inf)
        try:
            return self._produce_alone(options, records, limit, rate=rate, progress=progress)
        except Refused:
            self._publisher.topics.forget_limits(topic)
            raise

    async def aproduce(
        self,
        topic: str,
        records: Iterable[Record | bytes | str | Structured],
        *,
        compression: str = "none",
        acks: Literal["all", 1, 0] = "all",
        partitioner: str | None = None,
        registry: str | None = None,
        schema: str | os.PathLike[str] | None = None,
        delivery_timeout_s: float | None = None,
    ) -> Produced:
        """Write records like `produce`, without blocking the event loop or holding a thread.

        Concurrent calls share batches, also from several loops. Each has its own deadline and
        result. Cancelling ends a call at once, but the records that are on their way may still be
        written. For files and transactions, run `produce` in a thread.

        Calls that one event loop starts in order are stored in that order in each partition, also
        with `asyncio.gather`. A record whose call has failed is never stored behind a later one.

        Args:
            topic: The name of an existing topic.
            records: A list, or another iterable that does not block. See `produce` for its items.
            compression: As for `produce`.
            acks: As for `produce`.
            partitioner: As for `produce`.
            registry: As for `produce`.
            schema: As for `produce`.
            delivery_timeout_s: As for `produce`, but it starts again after each 1,000 acknowledged
                records. To limit a longer call as a whole, use `asyncio.timeout`.

        Raises:
            InvalidArgument: An argument or a record is not valid.
            NotFound: The topic does not exist.
            Unreachable: A record was not acknowledged within `delivery_timeout_s`.
            ClientError: The cluster has refused a record, or a record does not fit its schema.
        """
        if type(records) is not list:
            _check_iterable(records)
        options = self._options(
            topic, compression, acks, partitioner, registry, schema, delivery_timeout_s
        )
        waiter = InLoop()
        turn = Turn(self._publisher.lines, options.topic, waiter)
        call = Call(self._publisher, options, waiter, delivery_timeout_s, turn=turn)
        try:
            turn.enter()
            if not self._publisher.lookups.answer(import_encoders, -math.inf):
                await call.look_up(import_encoders, import_encoders, since_s=-math.inf)
            return await self._produce_shared(call, records)
        finally:
            turn.leave()

    def _options(self, *arguments: Any) -> ProduceOptions:
        """Return the result of `_checked_options`. Keeping it saves a tenth of a call's time."""
        key = (*arguments, *map(type, arguments))  # True is equal to 1, but is not valid.
        try:
            return self._known_options[key]
        except KeyError, TypeError:  # A wrong argument may be unhashable.
            pass
        options = _checked_options(self._session, *arguments)
        if len(self._known_options) >= OPTIONS_MAX:
            self._known_options.clear()
        with suppress(TypeError):
            self._known_options[key] = options
        return options

    async def _produce_shared(self, call: Call, records: Iterable[object] | RecordFile) -> Produced:
        if isinstance(records, RecordFile):
            raise InvalidArgument(
                "reading a RecordFile would block the event loop; "
                "use asyncio.to_thread(admin.produce, topic, file)"
            )
        schemas = None if call.options.registry is None else self._schemas
        sender = ListSender(call, schemas, self._expiry_watch)
        try:
            await sender.send_all(records)
        except ClientError:
            raise
        except Exception:
            with as_client_errors():  # Its import is too slow for an event loop's usual path.
                raise
        end_offsets = {} if call.options.acks == 0 else sender.end_offsets
        if len(end_offsets) > 1:
            end_offsets = dict(sorted(end_offsets.items()))
        return Produced(count=sender.acknowledged, end_offsets=end_offsets)

    def _produce_alone(
        self,
        options: ProduceOptions,
        records: Iterable[object] | RecordFile,
        limit: TimeLimit,
        *,
        rate: float | None,
        progress: OnProgress | None,
    ) -> Produced:
        """Send records with a producer that no other call uses meanwhile."""
        topic = options.topic
        registry = options.registry
        if isinstance(records, RecordFile):
            self._publisher.topics.forget_limits(topic)
        # A file or a table is checked against the topic as it is now.
        is_checked = isinstance(records, RecordFile | Placement)
        is_whole = is_checked or isinstance(records, list | tuple | TableRecords)
        if isinstance(records, TableRecords):
            records = records.records  # These still have their chunks.
        find = self._publisher.ask if is_checked else self._publisher.topic_for_librdkafka
        target = limit.run(partial(find, topic))
        session = target.session
        # The input may take any time before it needs a lookup, so this call has no deadline.
        conversion = Conversion(Call(self._publisher, options, Blocking(), limit_s=None), target)
        report: OnProgress = progress or (lambda _: None)

        def warn(line: str) -> None:
            report(Progress(line))

        keys = limit.run(partial(self._partitioner_for, target, options))
        if keys is not None:
            options = replace(options, partitioner=keys.name)
        if isinstance(records, RecordFile):
            checked = limit.run(partial(plain_check, records, options, session))
            expiry = expiry_check(records, topic, session)
            with as_client_errors():
                check_file(records, options, self._brokers, self._open_registry, checked, expiry)
        with _opened(records, conversion, warn) as (given, rejects), ExitStack() as stack:
            original = ""
            if isinstance(records, RecordFile):
                given = expiry.unexpired(checked(given), rejects)
            if registry is not None and isinstance(records, RecordFile):
                original, given = with_original_topic(given)
            source = _Source(given)
            outgoing: Iterable[record_types.Record] = iter(source)

            with as_client_errors():
                if registry is not None and isinstance(records, RecordFile):
                    schemas = self._open_registry(registry)
                    outgoing = options.encode(
                        source, schemas, original=original, rejects=rejects, note=warn, warn=warn
                    )
                elif registry is not None:
                    outgoing = self._schemas.encode(source, self._brokers, target, options, limit)
                limit.run(lambda: stack.enter_context(self._producers.turn()))
                borrow = partial(self._producers.borrow, target, options)
                producer = limit.run(lambda: stack.enter_context(borrow(warn=_warn)))
            if isinstance(records, Placement):  # The rows of a table arrive in this form.
                outgoing = records.placed(outgoing, session, producer, topic)
            if keys is not None:
                outgoing = with_whole_keys(outgoing, keys, may_read_ahead=is_whole)
            sender = limit.run(
                partial(options.open_sender, session, producer, rejects=rejects, warn=warn)
            )
            sender.limit = limit
            sender.expiry_watch = self._expiry_watch
            sender.warn_of_expiry = warn_program if progress is None else warn
            source.send_with(sender, outgoing, report, rate=rate, has_rejects=rejects is not None)

        end_offsets = {} if options.acks == 0 else dict(sorted(sender.end_offsets.items()))
        return Produced(
            count=sender.acknowledged,
            end_offsets=end_offsets,
            rejected=0 if rejects is None else rejects.count,
        )

    def _partitioner_for(self, topic: Topic, options: ProduceOptions) -> TopicPartitioner | None:
        """Return the partitioner of the topic's keys, unless one is named or none is needed."""
        is_named = named_partitioner(options.partitioner, self._session.properties) is not None
        if is_named or topic.limits.partition_count == 1:
            return None
        publisher = self._publisher
        kept = publisher.partitioners.get((topic.name, topic.layout.topic_id))
        if kept is not None and not kept.refusal:
            return kept
        publisher.forget_partitioner(topic)  # The keys may have been repaired since.
        call = Call(publisher, options, Blocking(), limit_s=None)
        found = run_blocking(call.find_partitioner(topic, since_s=monotonic_s() - RECENT_S))
        if found.has_keys:  # Otherwise another producer may still write the first key.
            publisher.keep_partitioner(topic, found)
        return found

    def consume(
        self,
        topic: Names,
        *,
        partitions: int | Iterable[int] | None = None,
        offset: int | None = None,
        since: datetime | timedelta | str | int | None = None,
        until: datetime | timedelta | str | int | None = None,
        tail: int | None = None,
        count: int | None = None,
        follow: bool = False,
        key: str | bytes | None = None,
        grep: str | None = None,
        where: Names = (),
        group: str | None = None,
        share_group: str | None = None,
        acknowledge: Literal["accept", "release", "reject"] = "accept",
        read_committed: bool | None = None,
        force: bool = False,
        registry: str | None = None,
    ) -> RecordIterator:
        """Return an iterator over the committed records of topics, in the order of each partition.

        By default it starts at the first record, and ends where the partitions ended when this
        method was called. The memory that it needs does not grow with the topic. To free its
        connections and leave its group before the end, call its `close`, from any thread. It also
        works with `async for`.

        In a consumer group, it starts at the group's offsets or else at the first record, and ends
        when it has caught up. A record is committed only after the caller has asked for the next
        one, so the record at which a loop fails or breaks is delivered again. Records that the
        filters leave out are committed, too. One record may take 30 minutes, or the
        `max.poll.interval.ms` of `client_config`.

        In a share group, records are acknowledged in the same way. The iterator ends when no record
        has come for `timeout_s`, or for 15 s at first. After a crash, more records may come again.
        Locks are renewed while the loop takes a record at least every five minutes. It holds
        hundreds of records at a time, so use `raftlog.work` to spread slow jobs over workers.

        A RuntimeWarning reports a group whose offset is no longer in its partition, a failed
        acknowledgement that raises no error, and a followed topic that is missing or created again.
        Without `read_committed`, it also reports an open transaction that hides later records.

        Args:
            topic: One or more names. A pattern such as `"log*"` stands for the topics that match
                it at the call.
            partitions: Read only the partitions with these numbers.
            offset: Start at this offset in each partition; -5 means the last five records. An
                offset outside a partition means its start or its end.
            since: Select the records with this timestamp or a later one. A timedelta means that
                long ago.
            until: Select the records with a timestamp before this time.
            tail: Yield this many of the newest selected records of all partitions together, sorted
                by time.
            count: End after this many selected records.
            follow: Wait for new records at the end, also while the cluster can't be reached. Topics
                and partitions that come later or are created again are read from their start.
            key: Select the records with this key.
            grep: Select the records whose value matches this regular expression.
            where: Select by conditions for the fields of JSON values, such as `"amount>400"`.
            group: Join this consumer group.
            share_group: Join this share group.
            acknowledge: How to acknowledge the records of a share group. A release uses up one of a
                record's deliveries. Without `follow`, an iterator that releases ends after one
                fetch, which may not have all records.
            read_committed: If False, also yield the records of open and aborted transactions. In a
                share group, the group's `share.isolation.level` decides that.
            force: Join the group also if another application is running in it. Members that use
                this method or `raftlog consume` need no `force` to share a group.
            registry: Convert keys and values that have a schema to JSON. See `produce`.

        Raises:
            InvalidArgument: An argument is not valid, or contradicts another one. From the
                iterator at its end, if no record had a field of `where`.
            Refused: The group belongs to a job, or to another application that is running.
            NotFound: A partition does not exist, or without `follow` a topic. The call raises this.
            Unreachable: From the call if the cluster is down, also with `follow`. From the
                iterator, if no record arrives for 30 s before the end.
            ClientError: From the iterator, if a record can't be decoded, or a compressed batch has
                more than 100 MB when it is unpacked. Without a group, also if records are deleted
                before they are read, or without `follow` if their topic is created again. In a
                group, also if the loop is so slow that it loses its membership or its locks.
        """
        options = ConsumeOptions(
            behavior=LIBRARY,
            partitions=partitions,
            offset=offset,
            since=since,
            until=until,
            tail=tail,
            count=count,
            follow=follow,
            key=key,
            grep=grep,
            where=names_of(where, "condition") or None,
            group=group,
            share_group=share_group,
            acknowledge=acknowledge,
            read_committed=read_committed,
            force=force,
        )
        topics = names_of(topic, "topic")
        consumption = Consumption(self._brokers, topics, options, warn=Events().warn)
        decode = self._decoder(registry, consumption.topics, options)
        return RecordIterator(lambda events: _read(consumption, events, decode, group))

    def close(self) -> None:
        """Close all connections. A later call opens new ones."""
        self._producers.close()
        self._publisher.close()
        self._schemas_by_process.pop(os.getpid(), KeptSchemas()).close()
        super().close()

    def _decoder(
        self, registry: str | None, topics: Sequence[str], options: ConsumeOptions
    ) -> Decode:
        """Return the function that converts or checks each record before the filters see it."""
        if registry is None:
            return _without_schema if options.where else None
        with as_client_errors():
            decode = self._open_registry(registry).decoder(topics, follows=options.follow)
        return _strict(decode) if options.has_filter else decode

    def _open_registry(self, url: str) -> SchemaRegistry:
        start = self._schemas.start_embedded
        return open_registry(self._brokers.live_session(), one_name(url, "registry"), start=start)


def _checked_options(
    session: Session,
    topic: str,
    compression: str,
    acks: str | int,
    partitioner: str | None,
    registry: str | None,
    schema: str | os.PathLike[str] | None,
    delivery_timeout_s: float | None,
) -> ProduceOptions:
    """Check the arguments that `produce` and `aproduce` share. Raises InvalidArgument."""
    if schema is not None and not isinstance(schema, str | os.PathLike):
        raise InvalidArgument(f"schema must be the path of a file, not {type(schema).__name__}")
    if delivery_timeout_s is not None:
        seconds_of(delivery_timeout_s, "delivery_timeout_s", minimum=1, maximum=1_000_000)
    options = ProduceOptions(
        spell=as_keyword,
        topic=one_name(topic, "topic"),
        compression=compression,
        acks=acks,
        partitioner=partitioner,
        delivery_timeout_s=delivery_timeout_s or DELIVERY_TIMEOUT_S_DEFAULT,
        registry=None if registry == NO_REGISTRY else registry,
        allows_plain=registry == NO_REGISTRY,
        schema=None if schema is None else Path(schema),
    )
    options.check(session)
    return options


def _check_rate(rate: object) -> None:
    is_in_range = isinstance(rate, int | float) and 0.001 <= rate <= 1e12
    if rate is not None and (isinstance(rate, bool) or not is_in_range):
        raise InvalidArgument(
            f"rate must be a number of records per second from 0.001 to 1e12, not {rate!r}"
        )


def _check_iterable(records: object) -> None:
    if hasattr(type(records), "columns") and hasattr(type(records), "shape"):
        raise InvalidArgument(
            f"records must not be a {type(records).__name__}, whose items are its columns; "
            "raftlog.write sends the rows of a table"
        )
    is_one_value = isinstance(records, (str, bytes, bytearray, memoryview, Mapping))
    if is_one_value or not isinstance(records, Iterable | RecordFile):
        raise InvalidArgument(
            "records must be a list, another iterable of records or a RecordFile, "
            f"not {type(records).__name__}"
        )


def _opened(
    records: Iterable[object] | RecordFile, conversion: Conversion, warn: Callable[[str], None]
) -> AbstractContextManager[tuple[Iterable[record_types.Record], Rejects | None]]:
    """Return a context with the records to send, and the file for those that are refused."""
    if isinstance(records, RecordFile):
        return reading(records, warn)
    return nullcontext((conversion.all_outgoing(records), None))


class _Source:
    """The caller's records.

    It keeps the exception that ends them, so that the sender can finish first and the caller gets
    it unchanged.
    """

    def __init__(self, records: Iterable[record_types.Record]) -> None:
        self._records = records
        self._raised: Exception | None = None

    def __iter__(self) -> Iterator[record_types.Record]:
        return record_types.records_in(self._parts())

    def _parts(self) -> Iterator[record_types.Part]:
        for part in self._guarded(record_types.parts_of(self._records)):
            if type(part) is record_types.Chunk and part.later is not None:
                part = part._replace(later=self._guarded(part.later))
            yield part

    def _guarded[T](self, items: Iterator[T]) -> Iterator[T]:
        try:
            yield from items
        except Exception as error:
            self._raised = error
            raise ClientError(str(error)) from None

    def send_with(
        self,
        sender: Sender,
        records: Iterable[record_types.Record],
        report: OnProgress,
        *,
        rate: float | None,
        has_rejects: bool,
    ) -> None:
        """Send `records`, which are made from this source. Stop at the first failure and raise it.

        A record that goes to the rejects file is not a failure.
        """
        reported_s = monotonic_s()

        def refresh() -> None:
            nonlocal reported_s
            if monotonic_s() - reported_s >= PROGRESS_EVERY_S:
                reported_s = monotonic_s()
                report(Progress(sender.counts, completed=sender.acknowledged))

        def failure() -> KafkaError | None:
            error = sender.first_error
            if has_rejects and error is not None and not ends_sending(error):
                return None
            return error

        def until_refused() -> Iterator[record_types.Part]:
            for part in sender.parts_of(records, rate=rate):
                yield part
                if sender.first_error is not None and failure() is not None:
                    raise ClientError("a record was refused")

        # A KeyboardInterrupt inside librdkafka's callbacks would become a SystemError.
        sender.interrupts = Interrupts(is_library=True)
        with sender.interrupts:
            problem = sender.send_all(
                record_types.records_in(until_refused()),
                rate=rate,
                poll_every=POLL_EVERY,
                refresh=refresh,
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
            if sender.done_count and sender.committed is None and not has_rejects:
                raise type(problem)(f"{problem}; {skip_advice(sender.done_count)}")
            raise problem
        report(Progress(sender.counts, completed=sender.acknowledged, total=sender.sent))


def _warn(text: str) -> None:
    Events().warn(text)


def _read(
    consumption: Consumption, events: Events, decode: Decode, group: str | None
) -> Generator[list[ConsumedRecord]]:
    """Yield the records in their public form. The reader connects when the first is requested."""
    with as_client_errors():
        reader = consumption.open_reader(events, decode)
    with closing(reader), _group_errors(group), closing(consumption.chunks(reader)) as chunks:
        # A group commits a chunk only when the next one is requested.
        for chunk in chunks:
            if decode is None:
                yield list(map(record_of, chunk))
            else:  # The records before one that can't be decoded come before the error.
                yield from ([record_of(_checked(found))] for found in chunk)


@contextmanager
def _group_errors(group: str | None) -> Iterator[None]:
    """Convert the errors of librdkafka, which only a member of a consumer group imports."""
    if group is None:
        yield
        return
    from confluent_kafka import KafkaException

    try:
        yield
    except KafkaException as error:
        raise error_of_kind(error.args[0], f"group {group}: {error.args[0].str()}") from None


def _checked(found: record_types.Consumed) -> record_types.Consumed:
    """Raise ClientError for a record that its schema could not decode."""
    if found.key_problem or found.value_problem or found.plain:
        problem = (
            found.key_problem
            or found.value_problem
            or f"the {found.plain[0]} was not written with a schema registry"
        )
        raise ClientError(f"{found.topic}-{found.partition}, offset {found.offset}: {problem}")
    return found


def _strict(decode: Callable[[record_types.Consumed], record_types.Consumed]) -> Decode:
    """Return a decoder that raises ClientError for a record that it can't decode.

    A filter would otherwise leave out such a record, and a group would commit it.
    """
    return lambda record: _checked(decode(record))


def _without_schema(record: record_types.Consumed) -> record_types.Consumed:
    """Return the record, or raise ClientError if its value begins with the id of a schema.

    Without a registry, no `where` condition could match such a value.
    """
    if record.value is not None and len(record.value) > 5 and record.value[0] == 0:
        raise ClientError(
            f"{record.topic}-{record.partition}, offset {record.offset}: "
            "the value seems to have a schema, so where needs registry"
        )
    return record
