"""Writes records that a replica has set aside to a topic again.

For each directory, it reads the target partition, writes the records that the target lacks, and
only then marks the directory as restored. So an interrupted restore can be repeated.
`set_aside_records.py` decides which records are lacking.
"""

from __future__ import annotations

import warnings
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from raftlog.base.codes import Code
from raftlog.base.errors import MessageTooLarge
from raftlog.base.ids import BROKERS_TOPICS, TopicPartition, format_uuid
from raftlog.base.protocol.batches import BatchHeader, Compression, Record
from raftlog.base.text.display import counted
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.queries.configs import TOPIC, Resource, describe_configs
from raftlog.clients.admin.queries.records import PartitionClient
from raftlog.clients.admin.topics import TopicAdmin
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, file_error
from raftlog.clients.connection.wire import check
from raftlog.clients.records.librdkafka_producer.expiry import EXPIRY_CONFIGS, ExpiryWatch
from raftlog.pipelines.job_state.partitions import PartitionAdmin

from .set_aside_records import Counts, History, Restoration, StoredSetAside, fingerprint
from .unpacking import UNPACKED_MIB_MAX

BATCH_BYTES_MAX: Final = 256 * 1024
RECORD_OVERHEAD_BYTES: Final = 32  # At most, for lengths and deltas. A header has less.
INTERNAL_PREFIX: Final = "restored"  # Clients can't write to internal topics.
CONFIGS: Final = (*EXPIRY_CONFIGS, "max.message.bytes")


@dataclass(frozen=True)
class Restored:
    """The result for one directory. It is marked as restored only if there are no `problems`."""

    directory: str
    target: TopicPartition
    counts: Counts
    problems: tuple[str, ...]


def restore_records(
    brokers: Brokers,
    directories: Iterable[str],
    *,
    topic: str | None = None,
    partition: int | None = None,
    write_open_transactions: bool | None = None,
    write_deleted: bool = False,
    batch_mib_max: int | None = None,
    on_restored: Callable[[Restored], object] | None = None,
    warn: Callable[[str], object] = warnings.warn,
) -> list[Restored]:
    """Write the set-aside records that their partitions lack, the oldest directory first.

    Args:
        topic, partition: The target. The default is the partition that had the records.
        write_open_transactions: Whether to write the records of transactions without a known end.
            With None, such records are reported as a problem.
        write_deleted: Also write records whose offsets their partition has deleted or compacted.
        batch_mib_max: The largest size of a decompressed batch.
        on_restored: Called with each result as soon as it is known.
        warn: Called with a line for each created topic and each skipped directory.

    Raises:
        ClientError, RaftlogError.
    """
    # Sort by time, because the names of the directories do not show their order.
    given = sorted(map(StoredSetAside.at, directories), key=lambda each: each.about.time_ms)
    restorer = Restorer(brokers, given, warn, batch_mib_max=batch_mib_max or UNPACKED_MIB_MAX)
    is_default = (
        topic is None and partition is None and not (write_open_transactions or write_deleted)
    )

    results = []
    for stored in given:
        target = target_of(stored, topic, partition)
        if stored.is_restored and is_default:
            warn(
                f"{stored.path} was restored before; to compare it with a topic again, give --topic"
            )
            continue
        try:
            counts, damages = restorer.restore(
                stored,
                target,
                with_undecided=bool(write_open_transactions),
                with_deleted=write_deleted,
            )
            shortage = stored.shortage()
        except OSError as error:
            raise file_error(error.filename or stored.path, error) from None

        problems = [
            f"{path} is {damage}; the rest of it was not restored"
            for path, damage in damages.items()
        ]
        if shortage is not None:
            problems.append(
                f"{stored.path} {shortage}; if there is a whole copy, also on another replica, "
                "restore that one too"
            )
        if counts.undecided and write_open_transactions is None:
            problems.append(
                f"{stored.path}: it is not known whether the transactions of "
                f"{counted(counts.undecided, 'record')} were committed; "
                "repeat the command with --open-transactions write or --open-transactions skip"
            )

        results.append(Restored(stored.path, target, counts, tuple(problems)))
        if on_restored is not None:
            on_restored(results[-1])
        if not problems:
            stored.mark_restored(target)
    return results


def target_of(stored: StoredSetAside, topic: str | None, partition: int | None) -> TopicPartition:
    """Return where the records go: by default to the partition that had them."""
    own = stored.about.name
    if topic is None and own.topic in BROKERS_TOPICS:
        own = TopicPartition(INTERNAL_PREFIX + own.topic, 0)
    return TopicPartition(topic or own.topic, own.partition if partition is None else partition)


class Restorer:
    """Restores the `given` directories one after the other.

    `tell` gets a line for each topic that is created or extended, or gets expired records.
    """

    def __init__(
        self,
        brokers: Brokers,
        given: Sequence[StoredSetAside],
        tell: Callable[[str], object],
        *,
        batch_mib_max: int,
    ) -> None:
        self._given = given
        self._batch_mib_max = batch_mib_max
        self._brokers = brokers
        self._tell = tell
        self._expiry_watch = ExpiryWatch()
        # The fingerprints of the records that were written to topics with LogAppendTime.
        self._restamped: dict[TopicPartition, Counter[bytes]] = defaultdict(Counter)

    def restore(
        self,
        stored: StoredSetAside,
        target: TopicPartition,
        *,
        with_undecided: bool,
        with_deleted: bool,
    ) -> tuple[Counts, dict[str, str]]:
        """Write the records that the target lacks.

        Return their counts, and the damage of files. Raises ClientError, CorruptMessage, OSError.
        """
        topic_id = self._prepare(target, may_extend=target == stored.about.name)
        configs = {
            each.name: each.value
            for each in describe_configs(self._brokers, Resource(TOPIC, target.topic), CONFIGS)
        }
        is_compacted = "compact" in configs["cleanup.policy"]
        is_own = target == stored.about.name

        try:
            restoration = Restoration(
                stored, is_compacted=is_compacted, batch_mib_max=self._batch_mib_max
            )
        except MessageTooLarge as error:
            raise ClientError(f"{stored.path} was not restored: {error}") from None

        # Compare the records with the target.
        client = PartitionClient(self._brokers, target)
        offsets = client.offsets()
        is_same_log = is_own and topic_id == stored.about.topic_id
        if is_same_log:
            shared_end = client.shared_end(restoration.epoch_ends)
            restoration.history = History(offsets.start, offsets.stop, shared_end)
        if is_same_log and stored.about.start_offset <= offsets.stop:
            # Skip what comes before the set-aside offsets. An equal record there is another record.
            offsets = range(max(offsets.start, stored.about.start_offset), offsets.stop)
        try:
            restoration.see(
                client.batches(offsets),
                is_own=is_own,
                set_aside_too=self._others(stored) if is_compacted and is_own else (),
            )
        except MessageTooLarge as error:
            raise ClientError(f"{stored.path} can't be compared with {target}: {error}") from None
        restoration.see_written(self._restamped[target])

        # Write what the target lacks.
        size_bytes_max = min(BATCH_BYTES_MAX, int(configs["max.message.bytes"]) // 2)
        missing = restoration.missing(with_undecided=with_undecided, with_deleted=with_deleted)
        for compression, records in _batched(missing, size_bytes_max):
            oldest_ms = min(record.timestamp_ms for record in records)
            if text := self._expiry_watch.warning(target.topic, oldest_ms, lambda _: configs):
                self._tell(text)
            client.write(records, compression)
            if configs["message.timestamp.type"] == "LogAppendTime":
                self._restamped[target].update(map(fingerprint, records))
        return restoration.counts, restoration.damages

    def _others(self, stored: StoredSetAside) -> set[bytes]:
        """Return the fingerprints in the partition's other known set-aside directories."""
        others = {
            each.path: each
            for each in (*self._given, *stored.siblings())
            if each.about.name == stored.about.name and each.path != stored.path
        }
        return {
            mark
            for each in others.values()
            for mark in each.fingerprints(batch_mib_max=self._batch_mib_max)
        }

    def _prepare(self, target: TopicPartition, *, may_extend: bool) -> str:
        """Create the topic or the partition if it is missing, as after a loss of metadata.

        Return the topic's id, or "" if the topic was created.
        """
        brokers = self._brokers
        name = target.topic
        count = target.partition + 1
        (topic,) = brokers.retry(lambda: brokers.metadata([name])).topics
        if topic.error_code == Code.UNKNOWN_TOPIC_OR_PARTITION:
            connect(TopicAdmin, brokers).create_topic(
                name, partitions=count, configs={"retention.ms": -1}
            )
            self._tell(
                f"created topic {name} with {counted(count, 'partition')} and retention.ms=-1; "
                "check its configs"
            )
            return ""
        check(topic.error_code, about=f"topic {name}")
        if len(topic.partitions) < count:
            if not may_extend:
                raise ClientError(
                    f"topic {name} has no partition {target.partition}; choose one with --partition"
                )
            # The topic has had this partition, so the keys return to their places.
            connect(PartitionAdmin, brokers).add_partitions(name, total=count, force=True)
            self._tell(f"topic {name} now has {count} partitions")
        return format_uuid(topic.topic_id)


def _size_bound(record: Record) -> int:
    """Return an upper bound for the bytes that a record takes in a batch."""
    size_bytes = len(record.key or b"") + len(record.value or b"") + RECORD_OVERHEAD_BYTES
    for name, value in record.headers:
        size_bytes += len(name.encode()) + len(value or b"") + RECORD_OVERHEAD_BYTES
    return size_bytes


def _batched(
    records: Iterable[tuple[BatchHeader, Record]], size_bytes_max: int
) -> Iterator[tuple[Compression, list[Record]]]:
    """Gather records into batches, with the compression that they had."""
    batch: list[Record] = []
    compression = 0
    size_bytes = 0
    for header, record in records:
        record_bytes = _size_bound(record)
        fits = header.compression == compression and size_bytes + record_bytes <= size_bytes_max
        if batch and not fits:
            yield Compression(compression), batch
            batch = []
            size_bytes = 0
        batch.append(record)
        compression = header.compression
        size_bytes += record_bytes
    if batch:
        yield Compression(compression), batch
