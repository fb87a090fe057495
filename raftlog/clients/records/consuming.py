"""The steps of `Admin.consume` and `raftlog consume`.

1. `ConsumeOptions` checks the arguments, without a connection.
2. `Consumption` looks up the topics and offsets in the cluster.
3. `Consumption.open_reader` connects a reader, and `Consumption.chunks` starts it.

`Behavior` lists what the method and the command do differently.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Final

from raftlog.base.codes import Code
from raftlog.base.ids import TopicPartition
from raftlog.base.text.spelling import Spelling, as_keyword, as_option
from raftlog.clients.admin.arguments import one_name, timestamp_of, whole_number
from raftlog.clients.admin.bookkeeping import is_read_by
from raftlog.clients.admin.queries.offsets import OFFSET_MAX, OffsetChoice
from raftlog.clients.admin.queries.partitions import Choice, choose_partitions, find_topics
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import InvalidArgument

from .joining import COMMAND_CLIENT_ID, Joining, check_group
from .librdkafka_producer.ignored_properties import warn_for_reader
from .reading_notes import ReadingNotes, start_notes
from .record_reader.field_checks import FieldChecks
from .record_reader.filters import compile_filter
from .record_reader.ranges import Range, Wanted, find_range
from .record_reader.reader import (
    MESSAGES_PER_POLL_MAX,
    READ_COMMITTED,
    READ_UNCOMMITTED,
    Chunk,
    Events,
    Following,
    Reader,
    Selection,
    Tail,
)
from .share_groups.share_reader import ACCEPT, REJECT, RELEASE, ShareReader
from .text.record_types import Consumed

if TYPE_CHECKING:
    from raftlog.base.protocol.messages import Fields

type Decode = Callable[[Consumed], Consumed] | None

OFFSET_MIN: Final = -(2**63)
TIME_MS_END: Final = 2**63 - 1
# The arguments that say where to read. A group decides that itself.
PLACES: Final = ("partitions", "offset", "since", "until", "tail")
# Each argument, and those that can't be given together with it.
EXCLUSIONS: Final = {
    "offset": ("since", "tail"),
    "tail": ("since", "count"),
    "until": ("follow",),
    "group": PLACES,
    "share_group": (*PLACES, "key", "grep", "where", "read_committed", "group"),
}


@dataclass(frozen=True, kw_only=True)
class Behavior:
    """What the method and the command do differently. Both behaviors are released."""

    spell: Spelling
    # `follow` starts at the end, unless an argument says where to start.
    follows_from_end: bool
    # Without `follow`, stop where the partitions end now, instead of reading until caught up.
    fixes_ends: bool
    # Without `follow`, a member of a share group may get again the records that it has released.
    repeats_released: bool
    # A member of a share group waits for a topic that does not exist, instead of failing at once.
    awaits_shared_topics: bool
    # A member of a consumer group polls after this many records.
    group_batch_max: int
    # The client id by which the members of a group recognise each other. None is the usual one.
    member_client_id: str | None


# The loop of a program may be slow, so it polls after each record. With larger batches, it would be
# removed from its group before a batch ends, and would never commit.
LIBRARY: Final = Behavior(
    spell=as_keyword,
    follows_from_end=False,
    fixes_ends=True,
    repeats_released=False,
    awaits_shared_topics=False,
    group_batch_max=1,
    member_client_id=None,
)
COMMAND: Final = Behavior(
    spell=as_option,
    follows_from_end=True,
    fixes_ends=False,
    repeats_released=True,
    awaits_shared_topics=True,
    group_batch_max=300,  # The program that reads the output may be slow.
    member_client_id=COMMAND_CLIENT_ID,
)


@dataclass(frozen=True, kw_only=True)
class ConsumeOptions:
    """What to read. `Admin.consume` describes the fields.

    Raises:
        InvalidArgument: A field has a wrong value, or contradicts another one.
    """

    behavior: Behavior
    partitions: int | Iterable[int] | None = None
    from_beginning: bool = False  # Overrides `Behavior.follows_from_end`.
    offset: int | None = None
    since: datetime | timedelta | str | int | None = None
    until: datetime | timedelta | str | int | None = None
    tail: int | None = None
    count: int | None = None
    follow: bool = False
    key: str | bytes | None = None
    grep: str | None = None
    where: Sequence[str] | None = None
    group: str | None = None
    share_group: str | None = None
    acknowledge: str = ACCEPT
    read_committed: bool | None = None
    force: bool = False

    def __post_init__(self) -> None:
        self._check_exclusions()
        self._check_groups()
        if not isinstance(self.key, str | bytes | None) or not isinstance(self.grep, str | None):
            raise InvalidArgument("key must be a string or bytes, and grep must be a string")
        if not isinstance(self.read_committed, bool | None):
            raise InvalidArgument(
                f"read_committed must be True or False, not {type(self.read_committed).__name__}"
            )
        for name, minimum in (("offset", OFFSET_MIN), ("tail", 1), ("count", 0)):
            number = getattr(self, name)
            if number is not None:
                whole_number(number, self.behavior.spell(name), minimum=minimum)

    def _check_exclusions(self) -> None:
        spell = self.behavior.spell
        for name, others in EXCLUSIONS.items():
            for other in others:
                if self._is_given(name) and self._is_given(other):
                    raise InvalidArgument(f"{spell(name)} and {spell(other)} exclude each other")

    def _is_given(self, name: str) -> bool:
        value = getattr(self, name)
        return value is not None and value is not False

    def _check_groups(self) -> None:
        for name in (self.group, self.share_group):
            if name is not None and not one_name(name, "group"):
                raise InvalidArgument("the name of the group must not be empty")
        if self.force and self.group is None and self.share_group is None:
            spell = self.behavior.spell
            raise InvalidArgument(
                f"{spell('force')} needs {spell('group')} or {spell('share_group')}"
            )
        allowed = (ACCEPT,) if self.share_group is None else (ACCEPT, RELEASE, REJECT)
        if self.acknowledge not in allowed:
            raise InvalidArgument(
                "acknowledge needs share_group, and must be accept, release or reject, "
                f"not {self.acknowledge!r}"
            )

    @property
    def has_filter(self) -> bool:
        return self.key is not None or self.grep is not None or bool(self.where)

    @property
    def is_committed(self) -> bool:
        """True if the reader leaves out open and aborted transactions.

        For a share group, the broker decides that by the group's `share.isolation.level`.
        """
        return self.read_committed is not False and self.share_group is None

    @property
    def starts_at_end(self) -> bool:
        """True if the reader starts at the end when it has no offset, time or commit."""
        return self.follow and self.behavior.follows_from_end and not self.from_beginning

    def since_ms(self) -> int | None:
        """Return `since` in milliseconds. Raises InvalidArgument."""
        if self.since is None:
            return None
        return timestamp_of(self.since, self.behavior.spell("since"))

    def until_ms(self) -> int | None:
        """Return `until` in milliseconds. Raises InvalidArgument."""
        if self.until is None:
            return None
        return timestamp_of(self.until, self.behavior.spell("until"))


class Consumption:
    """One call of `consume`: its topics, offsets and filters.

    It uses `brokers` only while it is created.
    """

    def __init__(
        self,
        brokers: Brokers,
        topics: Sequence[str],
        options: ConsumeOptions,
        *,
        warn: Callable[[str], None],
        note: Callable[[str], None] = lambda text: None,
    ) -> None:
        """Look up the topics, and the offsets between which to read.

        Args:
            topics: Names or patterns.
            warn: Gets the client properties that a reader ignores, the topics that it awaits, and
                what `ReadingNotes` finds.
            note: Gets the first records that a filter leaves out because it can't read them. If the
                caller has asked for committed records, it gets the open transactions instead of
                `warn`.

        Raises:
            InvalidArgument: A filter or a time is not valid.
            NotFound: A topic or a partition does not exist.
            Refused: The group belongs to a job, or to an application that is running.
        """
        self._options = options
        self._brokers = brokers
        # Report mistakes in the arguments before waiting for the cluster.
        checks = _checks_of(options)
        self._selection = _selection_of(options, checks, note)
        self._times_ms = _times_of(options)
        self._notes = ReadingNotes(
            checks,
            spell=options.behavior.spell,
            on_field=warn,
            on_transaction=note if options.read_committed else warn,
        )
        warn_for_reader(brokers.session.properties, warn)

        self.topics = find_topics(brokers, topics, is_read_by)
        if not self.topics:
            raise InvalidArgument("name at least one topic")
        self._numbers = _partition_numbers(options.partitions)
        self._partitions = self._find_partitions(brokers, warn)
        if group := options.group or options.share_group:
            joining = Joining(
                group=group,
                is_shared=options.share_group is not None,
                client_id=options.behavior.member_client_id,
                is_forced=options.force,
            )
            check_group(brokers, joining, options.behavior.spell)
        self._range = self._find_range(brokers)
        # The lowest and the highest offset stand for the start and the end.
        if options.offset is not None and 0 < options.offset < OFFSET_MAX:
            for text in start_notes(options.offset, self._range.starts, follows=options.follow):
                warn(text)
        self.session = brokers.live_session()

    def _find_partitions(
        self, brokers: Brokers, warn: Callable[[str], None]
    ) -> list[TopicPartition]:
        options = self._options
        if (
            options.share_group is not None
            and options.behavior.awaits_shared_topics
            and not options.follow
        ):
            return []
        existing = list(self.topics)
        if options.follow:
            for topic in brokers.retry(lambda: brokers.metadata(self.topics)).topics:
                if topic.error_code == Code.UNKNOWN_TOPIC_OR_PARTITION:
                    warn(f"topic {topic.name} does not exist; waiting for it")
                    existing.remove(topic.name)
        return partitions_of(brokers, existing, self._numbers) if existing else []

    def _find_range(self, brokers: Brokers) -> Range:
        options = self._options
        fixes_ends = options.behavior.fixes_ends and not options.follow
        wanted = Wanted(
            start=_start_of(options, self._times_ms),
            # The number of records to read from the end, of all topics or of each partition.
            last=options.tail or max(0, -(options.offset or 0)),
            is_committed=options.is_committed,
            ends_now=fixes_ends or options.until is not None,
            follows=options.follow,
        )
        return find_range(brokers, self._partitions, wanted)

    def open_reader(self, events: Events, decode: Decode) -> Reader | ShareReader:
        """Return a reader, which the caller must close. Raises Unreachable."""
        options = self._options
        if options.share_group is not None:
            return ShareReader(
                self.session,
                self.topics,
                options.share_group,
                events=events,
                decode=decode,
                client_id=options.behavior.member_client_id,
            )
        return Reader(
            self.session,
            self.topics,
            events=events,
            group=options.group,
            client_id=options.behavior.member_client_id,
            earliest=not options.starts_at_end,
            isolation=READ_COMMITTED if options.is_committed else READ_UNCOMMITTED,
            decode=decode,
            following=Following(set(self._partitions), self._numbers) if options.follow else None,
            times_ms=self._times_ms,
            connections=self._brokers.take_connections() if options.group is None else (),
        )

    def chunks(self, reader: Reader | ShareReader) -> Generator[Chunk]:
        """Bring the reader to its start, and return its records in chunks.

        Raises ClientError, and so does the generator.
        """
        options = self._options
        if isinstance(reader, ShareReader):
            records = reader.records(
                answer=options.acknowledge,
                count=options.count,
                follow=options.follow,
                may_repeat=options.follow or options.behavior.repeats_released,
            )
            return _singly(records)
        selection = self._selection
        if options.follow:
            selection = replace(selection, on_poll=lambda: self._notes.look(reader.hidden))
        if options.tail is not None:
            tail = Tail(self._range.bounds, options.tail)
            return self._with_notes(reader, reader.newest(selection, tail))
        if options.group is not None:
            reader.subscribe()
        else:
            reader.seek(self._range)
        return self._with_notes(reader, reader.chunks(selection))

    def _with_notes(self, reader: Reader, chunks: Generator[Chunk]) -> Generator[Chunk]:
        yield from chunks
        options = self._options
        if reader.selected == options.count:
            return
        hidden = self._range.hidden
        if not self._range.ends and options.tail is None:
            # The reader has passed the transactions that have ended meanwhile.
            hidden = {key: offset for key, offset in reader.hidden.items() if key in hidden}
        self._notes.finish(hidden)


def _singly(records: Generator[Consumed]) -> Generator[Chunk]:
    """Yield a chunk for each record, because a share group acknowledges each one."""
    with closing(records):
        for record in records:
            yield [record]


def _checks_of(options: ConsumeOptions) -> FieldChecks:
    spell = options.behavior.spell
    advice = f"Search text with {spell('grep')}, or decode schemas with {spell('registry')}"
    return FieldChecks(without_json=advice, is_group=options.group is not None)


def _selection_of(
    options: ConsumeOptions, checks: FieldChecks, note: Callable[[str], None]
) -> Selection:
    behavior = options.behavior
    is_wanted = compile_filter(
        key=options.key,
        grep=options.grep,
        where=options.where,
        note=note,
        spell=behavior.spell,
        checks=checks,
    )
    return Selection(
        is_wanted=is_wanted,
        count=options.count,
        follow=options.follow,
        batch_max=MESSAGES_PER_POLL_MAX if options.group is None else behavior.group_batch_max,
        # A mistake in a condition must not make a group skip all records.
        may_commit=lambda: not checks.has_mistake(),
    )


def _times_of(options: ConsumeOptions) -> range | None:
    """Return the timestamps to select, or None for all. Raises InvalidArgument."""
    since_ms = options.since_ms()
    until_ms = options.until_ms()
    if since_ms is None and until_ms is None:
        return None
    return range(max(since_ms or 0, 0), TIME_MS_END if until_ms is None else until_ms)


def _start_of(options: ConsumeOptions, times_ms: range | None) -> OffsetChoice | None:
    """Return where to start in each partition, or None if a group decides that."""
    if options.group is not None or options.share_group is not None:
        return None
    if options.since is not None and times_ms is not None:
        return OffsetChoice(time_ms=times_ms.start)
    if options.offset is not None:
        return OffsetChoice(to_offset=options.offset)
    return OffsetChoice(to_offset=OFFSET_MAX if options.starts_at_end else 0)


def _partition_numbers(numbers: int | Iterable[int] | None) -> tuple[int, ...] | None:
    if numbers is None:
        return None
    given = numbers if isinstance(numbers, Iterable) else [numbers]
    return tuple(whole_number(number, "a partition", minimum=0) for number in given)


def partitions_of(
    brokers: Brokers,
    topics: Sequence[str],
    numbers: int | Iterable[int] | None,
    metadata: Fields | None = None,
) -> list[TopicPartition]:
    """Return the partitions with these numbers in each topic, or all. Raises NotFound."""
    chosen = _partition_numbers(numbers)
    metadata = metadata or brokers.retry(lambda: brokers.metadata(topics))
    return choose_partitions(metadata, [Choice(topic, chosen) for topic in topics])
