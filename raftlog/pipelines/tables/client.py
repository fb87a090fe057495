"""Finds a topic and its schema registry, and opens the topic as a table."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import closing, suppress
from functools import cache, cached_property, partial
from typing import TYPE_CHECKING, Final

from raftlog.base.codes import ApiKey, Code
from raftlog.base.ids import NO_UUID, SCHEMAS_TOPIC, TopicId, TopicPartition
from raftlog.clients.admin.queries.configs import Resource, describe_configs
from raftlog.clients.admin.queries.groups import Commit, commit_offsets, commits_of
from raftlog.clients.admin.queries.offsets import (
    EpochEnd,
    OffsetChoice,
    bounds_of,
    choose_offsets,
    epoch_ends,
    known_offsets,
    require,
)
from raftlog.clients.admin.queries.partitions import PATTERN_CHARACTERS, no_such_topic, topics_of
from raftlog.clients.admin.queries.topics import ensure_topic
from raftlog.clients.connection.brokers import Brokers, Leaders, leaders_or_errors
from raftlog.clients.connection.errors import (
    ClientError,
    InvalidArgument,
    NotAuthorized,
    NotFound,
    Refused,
    Unreachable,
    as_client_errors,
)
from raftlog.clients.connection.lookups import LATEST, metadata_request
from raftlog.clients.connection.session import Session
from raftlog.clients.connection.wire import ALLOW
from raftlog.clients.records.admin import RecordAdmin
from raftlog.clients.records.captured.definition_reader import DefinitionReader
from raftlog.clients.records.consuming import partitions_of
from raftlog.clients.records.identity import mirror_configs, shared_ends
from raftlog.clients.records.reading_notes import transaction_note
from raftlog.clients.records.record_reader import ranges
from raftlog.clients.records.record_reader.reader import Events
from raftlog.clients.records.schemas.registry_access import (
    FROM_PROPERTIES,
    LOCAL,
    PREFIX,
    HiddenRegistry,
)
from raftlog.clients.records.schemas.registry_access import NO_REGISTRY as NO_REGISTRY

from . import SAMPLE_DEFAULT
from .declared import Wanted, option_for_keys
from .late_values import LateValues
from .sampling import Survey, sample_of
from .scan import Offsets, Scanner, Topic, count_of
from .table import Cut, TopicTable

if TYPE_CHECKING:
    import pyarrow as pa

    from raftlog.clients.records.schemas.registry import SchemaRegistry

    from .decoding import Reasons

MAY_READ: Final = 1 << 3  # The bit of the operation READ in the authorized operations of a topic.
# The number of records that are sampled before a write, to see whether a topic has schemas.
WRITE_SAMPLE: Final = 100


class TableClient(RecordAdmin):
    """The connections to one cluster.

    Its tables can be read until `close`. All methods raise ClientError.
    """

    def session(self) -> Session:
        return self._brokers.live_session()

    @property
    def brokers(self) -> Brokers:
        return self._brokers

    @cached_property
    def definitions(self) -> DefinitionReader:
        """The definitions of captured tables."""
        return DefinitionReader(self._brokers)

    def topic_names(self) -> list[str]:
        return list(topics_of(self._brokers.retry(self._brokers.metadata), internal=True))

    def all_leaders(self) -> tuple[dict[str, TopicId], Leaders]:
        """Return the id of each topic, and the leader of each partition."""
        metadata = self._brokers.retry(self._brokers.metadata)
        topics = topics_of(metadata, internal=False)
        ids = {name: topic.topic_id or NO_UUID for name, topic in topics.items()}
        return ids, leaders_or_errors(metadata)

    def committed_ends(self, leaders: Leaders) -> dict[TopicPartition, int]:
        """Return where these partitions end, without those whose leader does not answer."""
        return known_offsets(
            self._brokers, list(leaders), LATEST, leaders=leaders, is_committed=True
        )

    def find(self, name: str, partitions: int | Iterable[int] | None = None) -> Topic:
        """Return a topic as it is now. Each partition ends before its first open transaction."""
        # Get the topic id before the offsets, so that the reader notices if the topic is deleted
        # and created again in between.
        topic_id, chosen, leaders = self._look_up(name, partitions)
        bounds = bounds_of(self._brokers, chosen, is_committed=True, leaders=leaders)
        return Topic(name, topic_id, {key.partition: range(*bounds[key]) for key in chosen})

    def find_to_read(
        self,
        names: Iterable[str],
        warn: Callable[[str], None],
        partitions: int | Iterable[int] | None = None,
    ) -> list[Topic]:
        """Like `find`, for a reader that ends at these offsets.

        As `consume` does, it waits briefly for an open transaction, and then warns of it.
        """
        found = {name: self._look_up(name, partitions) for name in names}
        keys = [key for _, chosen, _ in found.values() for key in chosen]
        if not keys:
            return [Topic(name, topic_id, {}) for name, (topic_id, _, _) in found.items()]
        wanted = ranges.Wanted(OffsetChoice(to_offset=0), is_committed=True)
        read = ranges.find_range(self._brokers, keys, wanted)
        if read.hidden:
            warn(transaction_note(read.hidden))
        return [
            Topic(name, topic_id, {key.partition: range(*read.bounds[key]) for key in chosen})
            for name, (topic_id, chosen, _) in found.items()
        ]

    def warn_of_hidden(self, topics: Iterable[Topic], warn: Callable[[str], None]) -> None:
        """Warn if a job that has read these offsets has ended before an open transaction."""
        ends = {
            TopicPartition(topic.name, number): each.stop
            for topic in topics
            for number, each in topic.offsets.items()
        }
        with suppress(ClientError):  # The job's work is done.
            if hidden := ranges.still_hidden(self._brokers, ends):
                warn(transaction_note(hidden))

    def id_and_partition_count(self, name: str) -> tuple[TopicId, int]:
        """Return these facts of `find` without its requests for offsets."""
        topic_id, chosen, _ = self._look_up(name, None)
        return topic_id, len(chosen)

    def _look_up(
        self, name: str, partitions: int | Iterable[int] | None
    ) -> tuple[TopicId, list[TopicPartition], Leaders]:
        if not PATTERN_CHARACTERS.isdisjoint(name):
            raise InvalidArgument(f"a table is one topic, so {name!r} can't be a pattern")
        metadata = self._brokers.retry(lambda: self._brokers.metadata([name]))
        described = topics_of(metadata, internal=True)
        chosen = partitions_of(self._brokers, [name], partitions, metadata)
        if name not in described:
            raise no_such_topic(name)
        return described[name].topic_id or NO_UUID, chosen, leaders_or_errors(metadata)

    def moves_of(self, name: str) -> dict[str, dict[int, int]]:
        """Return the topics that a topic continues, as `shared_ends` does."""
        # The ends come first. After a promotion in between, they could cover new records.
        ends = {partition: each.stop for partition, each in self.find(name).offsets.items()}
        return shared_ends(mirror_configs(self._brokers, name), ends)

    def retained(
        self, topic: Topic, offsets: Offsets, warn: Callable[[str], None] = lambda text: None
    ) -> Offsets:
        """Return the offsets without those that were deleted while the types were checked."""
        try:
            found = self.find(topic.name, list(offsets))
        except ClientError:
            return offsets  # The scan waits for the cluster, or reports the problem.
        if found.id != topic.id:
            return offsets
        kept = {
            partition: each[max(0, found.offsets[partition].start - each.start) :]
            for partition, each in offsets.items()
        }
        if count_of(kept) < count_of(offsets):
            warn(
                f"{topic.name}: the oldest records were deleted while the types were checked, "
                "probably by retention; beginning after them"
            )
        return kept

    def topic_configs(self, name: str) -> dict[str, str]:
        found = describe_configs(self._brokers, Resource("topic", name))
        return {each.name: each.value for each in found if each.value is not None}

    def create_topic(self, name: str) -> bool:
        """Create a topic as producing to it would, unless it exists.

        Return True if it was created.
        """
        return ensure_topic(self._brokers, name)

    def epoch_ends(self, topic: str, epochs: Mapping[int, int]) -> dict[int, EpochEnd]:
        """Return where a leader epoch ends in each of these partitions.

        The result is empty if the cluster does not support OffsetForLeaderEpoch.
        """
        if not epochs:
            return {}
        supported = self._brokers.retry(lambda: self._brokers.client().supported_versions())
        if ApiKey.OFFSET_FOR_LEADER_EPOCH not in supported:
            return {}
        keyed = {TopicPartition(topic, partition): epoch for partition, epoch in epochs.items()}
        found = {}
        for key, end in epoch_ends(self._brokers, keyed).items():
            if isinstance(end, ClientError):
                raise end if isinstance(end, Refused) else Unreachable(f"{key}: {end}")
            found[key.partition] = end
        return found

    def offsets_since(self, topic: Topic, offsets: Offsets, since_ms: int | None) -> Offsets:
        """Return the offsets without the leading records that are older than `since_ms`."""
        if since_ms is None or since_ms <= 0:
            return offsets
        keys = [TopicPartition(topic.name, partition) for partition in offsets]
        starts = require(
            choose_offsets(self._brokers, keys, OffsetChoice(time_ms=since_ms), committed={})
        )
        return {
            key.partition: range(
                max(start, offsets[key.partition].start), offsets[key.partition].stop
            )
            for key, start in starts.items()
        }

    def registry(self, url: str | None) -> SchemaRegistry | None:
        """Open a registry.

        The default is that of the client properties, or else the schemas in the cluster, if there
        are any.

        Raises HiddenRegistry if the default would be the schemas in the cluster, and the user may
        not read them.
        """
        if url is None and f"{PREFIX}url" in self._session.properties:
            url = FROM_PROPERTIES
        elif url in (None, LOCAL):
            code = self._schemas_error()
            if code == Code.TOPIC_AUTHORIZATION_FAILED:
                problem = f"you may not read the schemas in the topic {SCHEMAS_TOPIC}; {ALLOW}"
                if url is None:
                    raise HiddenRegistry(
                        code,
                        (
                            f"{problem}, or name a registry, "
                            f"or use the registry `{NO_REGISTRY}` to do without schemas"
                        ),
                    )
                raise NotAuthorized(code, problem)
            url = url if code == Code.UNKNOWN_TOPIC_OR_PARTITION else LOCAL
        with as_client_errors():
            return None if url is None or url == NO_REGISTRY else self._open_registry(url)

    def _schemas_error(self) -> int:
        """Return the error code that reading the schemas would get.

        A user without rights is refused even if the topic does not exist.
        """
        request = metadata_request([SCHEMAS_TOPIC]) | {"include_topic_authorized_operations": True}
        (topic,) = self._brokers.retry(lambda: self._brokers.ask(ApiKey.METADATA, request)).topics
        if topic.error_code:
            return int(topic.error_code)
        # The number is negative if the broker does not report the operations.
        operations = getattr(topic, "topic_authorized_operations", -1)
        is_denied = operations >= 0 and not operations & MAY_READ
        return Code.TOPIC_AUTHORIZATION_FAILED if is_denied else 0

    def registry_of_values(self, name: str, warn: Callable[[str], None]) -> SchemaRegistry | None:
        """Return the default registry if it has a schema for the values of a topic.

        If the user may not read the registry, sample the topic. Raise HiddenRegistry if its values
        seem to have a schema, and warn if no value can be read.
        """
        try:
            found = self.registry(None)
        except HiddenRegistry as hidden:
            if (has_schemas := self._seems_to_have_schemas(name)) is None:
                warn(
                    f"{name}: the rows are sent without a schema, though the topic may have one: "
                    f"{hidden}"
                )
            elif has_schemas:
                raise HiddenRegistry(
                    hidden.code, f"{name}: its values seem to have a schema, but {hidden}"
                ) from None
            return None
        if found is None or found.has_schema(name):
            return found
        values = Survey(name, "value", lambda: found)
        self._sample(name, values)
        if values.has_schemas:
            problem = f"its values have schemas of other subjects than {name}-value"
            warn(
                f"{name}: the rows are sent without a schema, though {problem}; "
                "name the schema for them"
            )
        return None

    def _seems_to_have_schemas(self, name: str) -> bool | None:
        """Return whether a value names a schema, or None if the user can read no values."""
        # A survey asks for the registry only if a value names a schema, so record that call.
        asked: list[bool] = []
        values = Survey(name, "value", lambda: asked.append(True))
        self._sample(name, values)
        return None if values.is_empty else bool(asked)

    def _sample(self, name: str, values: Survey) -> None:
        """Add a few records to a survey, if the topic exists and the user may read it."""
        with suppress(NotAuthorized, NotFound):
            topic = self.find(name)
            with as_client_errors(), closing(Scanner(self.session(), topic, Events())) as scanner:
                for raw in sample_of(scanner, topic.offsets, WRITE_SAMPLE):
                    values.add(raw)

    def surveys(
        self, topic: Topic, find_registry: Callable[[], SchemaRegistry | None], *, is_named: bool
    ) -> tuple[Survey, Survey]:
        """Return empty surveys of the keys and the values.

        `is_named` means that the user has named a registry.
        """
        values = Survey(topic.name, "value", find_registry)
        # Keys alone are no reason to look for a registry, because numbers and missing keys are too
        # common.
        keys = Survey(
            topic.name, "key", lambda: find_registry() if is_named or values.has_schemas else None
        )
        return keys, values

    def commits_of(self, group: str) -> dict[TopicPartition, Commit]:
        return commits_of(self._brokers, group)

    def commit_offsets(
        self, group: str, topic: Topic, offsets: Mapping[int, int], *, mark: str
    ) -> None:
        """Set the offsets of a group without members, with `mark` as their metadata."""
        keyed = {
            TopicPartition(topic.name, partition): offset for partition, offset in offsets.items()
        }
        for error in filter(None, commit_offsets(self._brokers, group, keyed, mark).values()):
            raise error

    def open(
        self,
        topic: Topic,
        events: Events,
        *,
        registry: str | None,
        sample: int = SAMPLE_DEFAULT,
        within: Cut | None = None,
        wanted: Wanted | None = None,
        is_for_sql: bool = False,
        late: LateValues | None = None,
    ) -> TopicTable:
        """Choose the columns of a topic.

        The sample comes from the offsets `within`, unless these are empty. With `late`, reading
        the table raises ReadAgain at a value that needs another type or a new column. If `late`
        allows no restart, all records `within` are checked here instead.
        """
        hidden: list[HiddenRegistry] = []

        @cache
        def find_registry() -> SchemaRegistry | None:
            try:
                return self.registry(registry)
            except HiddenRegistry as error:
                hidden.append(error)
                return None

        keys, values = self.surveys(topic, find_registry, is_named=registry is not None)
        wanted = wanted or Wanted()
        declared = wanted.resolve(lambda: self.registry(registry))
        keys.declare(declared.of_keys())
        values.declare(declared.of_values())
        with as_client_errors():
            scanner = Scanner(self.session(), topic, events)
        cut = within or Cut(topic.offsets)
        sampled = cut.offsets if any(cut.offsets.values()) else topic.offsets
        with closing(scanner):
            for raw in sample_of(scanner, sampled, sample):
                # Values come first, because they decide whether keys may look for a registry.
                values.add(raw)
                keys.add(raw)
            retained = partial(self.retained, topic)
            if cut.is_latest and values.is_guessing:
                values.keep_latest(scanner, cut, retained, sample)
            is_partial = values.record_count < count_of(sampled)
            if late is not None and is_partial:
                for raw in late.records[topic.name]:
                    values.add_late(raw)
                if not late.may_restart:
                    values.cover(
                        scanner,
                        cut,
                        retained,
                    )

        if hidden and not values.is_empty:
            events.warn(
                f"{topic.name}: values that seem to have a schema stay bytes, because {hidden[0]}"
            )
        elif values.lacks_schemas and registry != NO_REGISTRY:
            fix = (
                "name their registry"
                if find_registry() is None
                else "the registry does not have it"
            )
            events.warn(f"{topic.name}: the values seem to have a schema, and stay bytes; {fix}")

        of_values = values.decoder(option=wanted.option, is_for_sql=is_for_sql, warn=events.warn)
        of_keys = keys.decoder(option=option_for_keys(wanted.option), is_for_sql=is_for_sql)
        numbers = values.text_numbers(of_values.type, wanted.option) if is_for_sql else {}
        table = TopicTable(self.session(), topic, values=of_values, keys=of_keys, numbers=numbers)
        table.value_formats = values.formats
        table.latest = values.latest
        table.may_lack_fields = is_partial and not values.is_guessing
        if late is None or not late.may_restart or not is_partial:
            return table

        learns_from = values.learner(of_values.type)

        def reconsider(raw: pa.RecordBatch, columns: list[pa.Array], reasons: Reasons) -> None:
            if learns_from(raw, columns, reasons):
                late.add(topic.name, raw)

        table.is_guessing = values.is_guessing or bool(values.watched(of_values.type))
        if table.is_guessing:
            table.on_decoded = reconsider
        return table
