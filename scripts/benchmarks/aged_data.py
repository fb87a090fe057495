"""Writes data directories that look like a year of use, in Kafka's format.

`fill` writes the same data for every node of a cluster that was never started: a topic with many
segments and many idempotent producers, `__consumer_offsets` with the commits of many groups,
`__transaction_state` with many transactions, and a long metadata log.
"""

from __future__ import annotations

import math
import os
import shutil
import struct
import time
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, chain, cycle, islice
from pathlib import Path
from typing import Final
from uuid import UUID

from clusters.local_cluster import LocalCluster

from raftlog.base.ids import (
    GROUP_METADATA_TOPIC,
    METADATA_TOPIC,
    TRANSACTION_STATE_TOPIC,
    TopicId,
    TopicPartition,
)
from raftlog.base.protocol.batches import (
    Record,
    encode_batch,
    iterate_headers,
    iterate_records,
    parse_header,
)
from raftlog.base.slices import at_once
from raftlog.node.core.coordinators.groups.classic.records import GroupKey, GroupValue
from raftlog.node.core.coordinators.groups.codec import encode_key, encode_value
from raftlog.node.core.coordinators.groups.records import OffsetKey, OffsetValue
from raftlog.node.core.coordinators.keys import partition_of
from raftlog.node.core.coordinators.transactions import records as transaction_records
from raftlog.node.core.coordinators.transactions.transaction import State, Transaction
from raftlog.node.core.log.epochs import EpochCache
from raftlog.node.core.log.producers import ProducerStates
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.features import SUPPORTED_FEATURES, bootstrap_records
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.replay import apply_batch
from raftlog.node.quorum.disk.journal import KIND_NO_OP, Journal, propose_command
from raftlog.node.quorum.disk.snapshots import SUFFIX, encode_snapshot
from raftlog.node.quorum.own_snapshots import EARLY_BYTES_MIN
from raftlog.node.quorum.states import SnapshotId
from raftlog.node.quorum.voter_set import VoterSet
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.log.producer_snapshots import SNAPSHOT_SUFFIX
from raftlog.node.storage.segments.indexes import AbortedIndex, OffsetIndex, TimeIndex
from raftlog.node.storage.segments.markers import end_marker
from raftlog.node.storage.segments.segment_files import (
    ABORTED_INDEX_SUFFIX,
    INDEX_SUFFIX,
    LOG_SUFFIX,
    TIME_INDEX_SUFFIX,
    file_name,
)
from raftlog.node.storage.side_files import checkpoints
from raftlog.ops.local.files.node_files import DATA_DIRECTORY

TOPIC: Final = "events"
TOPIC_IDS: Final = {
    TOPIC: UUID(int=2**96 + 1),
    GROUP_METADATA_TOPIC: UUID(int=2**96 + 2),
    TRANSACTION_STATE_TOPIC: UUID(int=2**96 + 3),
}
OFFSETS_PARTITIONS: Final = 50  # `__transaction_state` has as many.
# Kafka's configs for both topics.
OFFSETS_CONFIGS: Final = {"cleanup.policy": "compact", "segment.bytes": str(100 * 1024 * 1024)}
LARGE_PARTITIONS: Final = 3  # Partitions of `__consumer_offsets` with `commit_bytes_large`.
INDEX_INTERVAL_BYTES: Final = 4096
METADATA_BATCH_RECORDS: Final = 100
METADATA_SYNC_ENTRIES: Final = 500
METADATA_SEGMENT_BYTES: Final = 10 * 1024 * 1024  # As on a node with the default settings.
TERM: Final = 1
_BASE_OFFSET: Final = struct.Struct(">q")
_LEADER_EPOCH: Final = struct.Struct(">i")
_LEADER_EPOCH_POSITION: Final = 12


@dataclass(frozen=True, slots=True)
class Amounts:
    """How much data to write. The defaults look like a year of use."""

    # In each partition of `__consumer_offsets`, except the large ones.
    commit_bytes: int = 10 * 1024 * 1024
    commit_bytes_large: int = 100 * 1024 * 1024 - 1024  # Just before the first segment is full.
    groups: int = 100_000
    transaction_bytes: int = 2 * 1024 * 1024  # In each partition of `__transaction_state`.
    transactional_ids: int = 20_000
    producer_ids: int = 100_000  # All in one partition.
    partitions: int = 1_000
    segments: int = 50  # Per partition.
    metadata_records: int = 1_000_000

    def scaled(self, scale: float) -> Amounts:
        """Return all amounts multiplied by `scale`."""
        return replace(
            self, **{name: max(1, round(getattr(self, name) * scale)) for name in self.__slots__}
        )


@dataclass(frozen=True, slots=True)
class Batch:
    """An encoded record batch.

    It can be written at any offset, because its CRC does not cover the base offset or the
    leader epoch.
    """

    content: bytes
    record_count: int
    gap_before: int = 0  # The number of offsets that compaction has removed.


def encode(records: Sequence[tuple[bytes | None, bytes | None]], *, producer_id: int = -1) -> Batch:
    now_ms = time.time_ns() // 1_000_000
    first = 0 if producer_id >= 0 else -1  # Epoch and sequence.
    content = encode_batch(
        [Record(0, now_ms, key, value) for key, value in records],
        producer_id=producer_id,
        producer_epoch=first,
        base_sequence=first,
    )
    return Batch(content, len(records))


def fill(cluster: LocalCluster, amounts: Amounts) -> None:
    """Write the data of all nodes, as if each had been stopped cleanly.

    The nodes must never have been started.
    """
    history = History([node.directory / DATA_DIRECTORY for node in cluster.nodes.values()])
    history.write_events(amounts)
    history.write_commits(amounts)
    history.write_transactions(amounts)
    history.finish()
    write_metadata(cluster, amounts)


def copy_data(source: LocalCluster, target: LocalCluster, *, segments_max: int) -> None:
    """Give the nodes of another cluster the same data, with the newest segments of each partition.

    Closed segments are hard links.
    """
    for node in source.nodes.values():
        data = node.directory / DATA_DIRECTORY
        copy = target.nodes[node.node_id].directory / DATA_DIRECTORY
        shutil.rmtree(copy)
        shutil.copytree(data, copy, ignore=shutil.ignore_patterns(f"{TOPIC}-*"))
        for partition in data.glob(f"{TOPIC}-*"):
            (copy / partition.name).mkdir()
            names = os.listdir(partition)
            segments = sorted(
                name.removesuffix(LOG_SUFFIX) for name in names if name.endswith(LOG_SUFFIX)
            )
            closed = set(segments[:-1])
            left_out = set(segments[:-segments_max])
            for name in names:
                if (stem := name.partition(".")[0]) not in left_out:
                    (os.link if stem in closed else shutil.copyfile)(
                        f"{partition}/{name}", f"{copy}/{partition.name}/{name}"
                    )


class History:
    """Writes partitions into the data directories of several nodes, which are all replicas."""

    def __init__(
        self, directories: Sequence[Path], topic_ids: Mapping[str, TopicId] = TOPIC_IDS
    ) -> None:
        self._topic_ids = topic_ids
        self._directories = directories
        self._end_offsets: dict[TopicPartition, int] = {}

    def write_events(self, amounts: Amounts) -> None:
        """Write the topic `events`, in small segments.

        Partition 0 has one record from each producer.
        """
        producers = [
            encode([(None, b"v" * 100)], producer_id=producer_id)
            for producer_id in range(amounts.producer_ids)
        ]
        per_segment = math.ceil(len(producers) / amounts.segments)
        self.write(
            TopicPartition(TOPIC, 0),
            (
                producers[start : start + per_segment]
                for start in range(0, len(producers), per_segment)
            ),
        )
        anonymous = [encode([(None, b"v" * 100)] * 10)]
        for partition in range(1, amounts.partitions):
            self.write(TopicPartition(TOPIC, partition), [anonymous] * amounts.segments)

    def write_commits(self, amounts: Amounts) -> None:
        """Write `__consumer_offsets`.

        Each group is written once. Its commits follow, one per batch, until the size is reached.
        """
        for partition, group_ids in enumerate(groups_by_partition(amounts.groups)):
            size_bytes = (
                amounts.commit_bytes_large if partition < LARGE_PARTITIONS else amounts.commit_bytes
            )
            self.write(
                TopicPartition(GROUP_METADATA_TOPIC, partition),
                [commits(group_ids, partitions=amounts.partitions, size_bytes=size_bytes)],
            )

    def write_transactions(self, amounts: Amounts) -> None:
        """Write `__transaction_state`.

        Each id commits one transaction after the other, until the size is reached.
        """
        first_producer_id = amounts.producer_ids
        for partition, ids in enumerate(transactional_ids_by_partition(amounts.transactional_ids)):
            batches = [
                batch
                for producer_id, name in enumerate(ids, first_producer_id)
                for batch in transaction(name, producer_id)
            ]
            rounds = max(
                1, amounts.transaction_bytes // max(1, sum(len(batch.content) for batch in batches))
            )
            self.write(TopicPartition(TRANSACTION_STATE_TOPIC, partition), [batches * rounds])
            first_producer_id += len(ids)

    def write(self, name: TopicPartition, segments: Iterable[Iterable[Batch]]) -> None:
        """Write one partition. Each item of `segments` has the batches of one segment."""
        files: dict[str, bytes | bytearray] = {
            checkpoints.PARTITION_METADATA: checkpoints.format_partition_metadata(
                self._topic_ids[name.topic]
            ),
            checkpoints.LEADER_EPOCHS: _first_epoch().to_text().encode(),
        }
        producers = ProducerStates()
        end_offset = 0
        listed = list(segments)
        for number, batches in enumerate(listed, 1):
            end_offset = _add_segment(files, batches, base_offset=end_offset, producers=producers)
            # A stop and each roll leave a snapshot. Only the last two are ever read.
            if number >= len(listed) - 1:
                snapshot = at_once(producers.to_snapshot())
                assert snapshot is not None
                files[file_name(end_offset, SNAPSHOT_SUFFIX)] = bytes(snapshot)
        for directory in self._directories:
            partition = directory / str(name)
            partition.mkdir(parents=True)
            for file, content in files.items():
                (partition / file).write_bytes(content)
        self._end_offsets[name] = end_offset

    def finish(self) -> None:
        """Write the checkpoints and the clean-shutdown file."""
        content = checkpoints.format_offsets(self._end_offsets)
        for directory in self._directories:
            for name in (checkpoints.RECOVERY_POINTS, checkpoints.HIGH_WATERMARKS):
                (directory / name).write_bytes(content)
            (directory / checkpoints.CLEAN_SHUTDOWN).write_bytes(b'{"version":0,"brokerEpoch":-1}')


def _first_epoch() -> EpochCache:
    epochs = EpochCache()
    epochs.assign(0, 0)
    return epochs


def _add_segment(
    files: dict[str, bytes | bytearray],
    batches: Iterable[Batch],
    *,
    base_offset: int,
    producers: ProducerStates,
) -> int:
    """Add the files of one segment. Return the offset after its last record."""
    content = bytearray()
    index = OffsetIndex(base_offset)
    time_index = TimeIndex(base_offset)
    aborted_index = AbortedIndex()
    offset = base_offset
    indexed = 0
    for batch in batches:
        position = len(content)
        content += batch.content
        offset += batch.gap_before
        _BASE_OFFSET.pack_into(content, position, offset)
        _LEADER_EPOCH.pack_into(content, position + _LEADER_EPOCH_POSITION, 0)
        offset += batch.record_count
        if position - indexed > INDEX_INTERVAL_BYTES:
            index.append(offset - 1, position)
            indexed = position
        # The first byte of the producer id: not negative, so the batch has a producer id.
        if batch.content[43] < 0x80:
            header = parse_header(batch.content)
            aborted = producers.update(
                header,
                base_offset=offset - batch.record_count,
                now_ms=0,
                marker=end_marker(header, batch.content),
            )
            if aborted is not None:
                aborted_index.append(aborted)
    if content:
        header = max(
            (header for _, header in iterate_headers(content)),
            key=lambda header: header.max_timestamp_ms,
        )
        time_index.append(header.max_timestamp_ms, header.last_offset)
    files[file_name(base_offset, LOG_SUFFIX)] = content
    files[file_name(base_offset, INDEX_SUFFIX)] = index.unwritten()
    files[file_name(base_offset, TIME_INDEX_SUFFIX)] = time_index.unwritten()
    if aborted_index:
        files[file_name(base_offset, ABORTED_INDEX_SUFFIX)] = aborted_index.unwritten()
    return offset


def groups_by_partition(count: int) -> list[list[str]]:
    """Return `count` group ids, by their partition of `__consumer_offsets`."""
    return _by_partition(f"group-{number:06d}" for number in range(count))


def transactional_ids_by_partition(count: int) -> list[list[str]]:
    return _by_partition(f"producer-{number}" for number in range(count))


def _by_partition(keys: Iterable[str]) -> list[list[str]]:
    found: list[list[str]] = [[] for _ in range(OFFSETS_PARTITIONS)]
    for key in keys:
        found[partition_of(key, OFFSETS_PARTITIONS)].append(key)
    return found


def transaction(transactional_id: str, producer_id: int) -> Iterator[Batch]:
    """Return the three records of a committed transaction."""
    now_ms = time.time_ns() // 1_000_000
    written = frozenset({TopicPartition(TOPIC, 0)})
    for state, partitions in (
        (State.ONGOING, written),
        (State.PREPARE_COMMIT, written),
        (State.COMPLETE_COMMIT, frozenset()),
    ):
        value = Transaction(
            producer_id=producer_id,
            epoch=0,
            timeout_ms=60_000,
            state=state,
            partitions=partitions,
            updated_ms=now_ms,
            started_ms=now_ms,
        )
        yield encode(
            [
                transaction_records.encode(
                    transaction_records.TransactionRecord(transactional_id, value)
                )
            ]
        )


def commits(group_ids: Sequence[str], *, partitions: int, size_bytes: int) -> Iterator[Batch]:
    """Return the records of these groups for one partition of `__consumer_offsets`.

    Each group commits at least once. The records have about `size_bytes` in all.
    """
    now_ms = time.time_ns() // 1_000_000
    group = encode_value(GroupValue("consumer", 1, None, None, now_ms, ()))
    offset = encode_value(OffsetValue(10, 0, "", now_ms))
    created = [encode([(encode_key(GroupKey(group_id)), group)]) for group_id in group_ids]
    committed = [
        encode([(encode_key(OffsetKey(group_id, TOPIC, number % partitions)), offset)])
        for number, group_id in enumerate(group_ids)
    ]
    yield from created
    if committed:
        count = size_bytes // len(committed[0].content) - len(created)
        yield from islice(cycle(committed), max(count, len(committed)))


# --- the metadata log -----------------------------------------------------------------------------


def write_metadata(cluster: LocalCluster, amounts: Amounts) -> None:
    """Write `__cluster_metadata-0` of every node.

    It has the creation of the cluster, and then broker restarts up to the wanted number of records.
    """
    directories = [
        node.directory / DATA_DIRECTORY / f"{METADATA_TOPIC}-0" for node in cluster.nodes.values()
    ]
    now_ms = time.time_ns() // 1_000_000
    journal = Journal(
        OsFiles(),
        str(directories[0]),
        node_id=min(cluster.nodes),
        voters=VoterSet.of(cluster.nodes),
        wall_ms=lambda: now_ms,
        segment_bytes=METADATA_SEGMENT_BYTES,
    )
    at_once(journal.open(None))
    journal.set_term(TERM, None)
    journal.add(KIND_NO_OP, journal.last_index + 1, TERM)
    partitions = {
        GROUP_METADATA_TOPIC: OFFSETS_PARTITIONS,
        TRANSACTION_STATE_TOPIC: OFFSETS_PARTITIONS,
        TOPIC: amounts.partitions,
    }
    restarts = _commands(_restarts(partitions, list(cluster.nodes)), now_ms)
    for command in chain(
        _commands(_creation(cluster, partitions, amounts), now_ms), cycle(restarts)
    ):
        journal.add(command, journal.last_index + 1, TERM)
        if journal.last_index % METADATA_SYNC_ENTRIES == 0:
            journal.sync()
        if journal.end_offset >= amounts.metadata_records:
            break
    journal.sync()
    _add_snapshot(journal, directories[0], now_ms)
    journal.close()
    for directory in directories[1:]:
        shutil.copytree(directories[0], directory)


def _add_snapshot(journal: Journal, directory: Path, now_ms: int) -> None:
    """Add a snapshot as a running node leaves it at the worst moment.

    The next snapshot is nearly due, and most of the log before the latest one is still there.
    """
    entries = journal.entries[1:]
    sizes = list(accumulate(len(command) for command, _, _ in reversed(entries)))
    contained = entries[: len(entries) - bisect_left(sizes, EARLY_BYTES_MIN)]
    if not contained:
        return
    index = contained[-1][1]
    end_offset = journal.bounds(index)[1]
    values = (
        record.value or b""
        for command, _, _ in contained[1:]
        for record in iterate_records(command[1:])
    )
    image, _ = apply_batch(MetadataImage(), map(r.decode, values), offset=end_offset, epoch=TERM)
    records = map(r.encode, image.snapshot_records(with_history=True))
    batches = encode_snapshot(
        records, epoch=TERM, index=index, last_contained_ms=now_ms, now_ms=now_ms
    )
    (directory / f"{SnapshotId(end_offset, TERM)}{SUFFIX}").write_bytes(b"".join(batches))
    kept = bisect_left(sizes, METADATA_SEGMENT_BYTES + EARLY_BYTES_MIN)
    journal.cut_before(journal.bounds(journal.last_index - kept)[0])


def _commands(records: Sequence[r.MetadataRecord], now_ms: int) -> list[bytes]:
    values = [r.encode(record) for record in records]
    starts = range(0, len(values), METADATA_BATCH_RECORDS)
    return [
        propose_command(values[start : start + METADATA_BATCH_RECORDS], epoch=TERM, now_ms=now_ms)
        for start in starts
    ]


def _creation(
    cluster: LocalCluster, partitions: dict[str, int], amounts: Amounts
) -> list[r.MetadataRecord]:
    """Return the records that create the features, brokers and topics."""
    records = bootstrap_records()
    directory_ids = {}
    for node in cluster.nodes.values():
        properties = (node.directory / DATA_DIRECTORY / checkpoints.META_PROPERTIES).read_text()
        directory_ids[node.node_id] = checkpoints.MetaProperties.parse(properties).directory_id
        host, _, port = node.address.rpartition(":")
        records.append(
            r.RegisterBrokerRecord(
                broker_id=node.node_id,
                incarnation_id=UUID(int=node.node_id),
                broker_epoch=len(records) + 1,
                end_points=(
                    r.RecordEndpoint(
                        name="PLAINTEXT", host=host, port=int(port), security_protocol=0
                    ),
                ),
                features=tuple(
                    r.RecordFeature(
                        name=name, min_supported_version=low, max_supported_version=high
                    )
                    for name, (low, high) in SUPPORTED_FEATURES.items()
                ),
                rack=None,
                fenced=False,
                log_dirs=(directory_ids[node.node_id],),
            )
        )
    records.append(
        r.ProducerIdsRecord(
            broker_id=1,
            broker_epoch=1,
            next_producer_id=amounts.producer_ids + amounts.transactional_ids,
        )
    )
    for topic, count in partitions.items():
        records.append(r.TopicRecord(name=topic, topic_id=TOPIC_IDS[topic]))
        for partition in range(count):
            replicas = _replicas(partition, list(cluster.nodes))
            records.append(
                r.PartitionRecord(
                    partition_id=partition,
                    topic_id=TOPIC_IDS[topic],
                    replicas=replicas,
                    isr=replicas,
                    leader=replicas[0],
                    leader_epoch=0,
                    partition_epoch=0,
                    directories=tuple(directory_ids[node_id] for node_id in replicas),
                )
            )
    for topic in (GROUP_METADATA_TOPIC, TRANSACTION_STATE_TOPIC):
        for name, value in OFFSETS_CONFIGS.items():
            records.append(
                r.ConfigRecord(
                    resource_type=r.RESOURCE_TOPIC, resource_name=topic, name=name, value=value
                )
            )
    return records


def _replicas(partition: int, node_ids: Sequence[int]) -> tuple[int, ...]:
    first = partition % len(node_ids)
    return (*node_ids[first:], *node_ids[:first])


def _restarts(partitions: dict[str, int], node_ids: Sequence[int]) -> list[r.MetadataRecord]:
    """Return the records of one restart of each broker.

    The broker leaves all ISRs, rejoins them, and becomes preferred leader again. A single
    broker can't do that, and gets no records.
    """
    if len(node_ids) == 1:
        return []
    records: list[r.MetadataRecord] = []
    names = [
        (TOPIC_IDS[topic], partition)
        for topic, count in partitions.items()
        for partition in range(count)
    ]
    for node_id in node_ids:
        led = [name for name in names if _replicas(name[1], node_ids)[0] == node_id]
        for topic_id, partition in names:
            isr = tuple(replica for replica in _replicas(partition, node_ids) if replica != node_id)
            leader = {"leader": isr[0]} if (topic_id, partition) in led else {}
            records.append(
                r.PartitionChangeRecord(
                    topic_id=topic_id, partition_id=partition, isr=isr, **leader
                )
            )
        records += [
            r.PartitionChangeRecord(
                topic_id=topic_id, partition_id=partition, isr=_replicas(partition, node_ids)
            )
            for topic_id, partition in names
        ]
        records += [
            r.PartitionChangeRecord(topic_id=topic_id, partition_id=partition, leader=node_id)
            for topic_id, partition in led
        ]
    return records
