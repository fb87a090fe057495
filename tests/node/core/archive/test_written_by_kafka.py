"""Records and a manifest that Apache Kafka 4.4 has written with Aiven's plugin 1.0.0."""

from __future__ import annotations

from uuid import UUID

import pytest

from raftlog.node.core.archive import records
from raftlog.node.core.archive.objects import Manifest, key_of
from raftlog.node.core.archive.segments import ArchiveName, RemoteSegment, SegmentState

TOPIC_ID = UUID("daaffcd8-fceb-4091-8248-4a09e0f3037d")
NAME = ArchiveName("orders", TOPIC_ID, 2)
SEGMENT = RemoteSegment(
    bytes.fromhex("c1f74b0022e048119a773ef299bc8804"),
    0,
    103,
    1022786,
    1798329533101,
    1798326544159,
    ((0, 0),),
)
WITH_ABORTED = RemoteSegment(
    bytes.fromhex("50f0c72459da4c2e957898e76e515e0c"),
    103,
    206,
    1022786,
    1798329533203,
    1798326544930,
    ((0, 103),),
)
ADDED = (
    "010000076f7264657273daaffcd8fceb409182484a09e0f3037d0000000200c1f74b0022e048119a"
    "773ef299bc880400"
    "0000000000000000000000000000006600000001000001a2b4cb02ad000001a2b49d671f02000000"
    "00000000000000000000000f9b42000001000101"
)
ADDED_WITH_ABORTED = (
    "010000076f7264657273daaffcd8fceb409182484a09e0f3037d000000030050f0c72459da4c2e95"
    "7898e76e515e0c00"
    "000000000000006700000000000000cd00000001000001a2b4cb0313000001a2b49d6a2202000000"
    "00000000000000006700000f9b42000000"
)
FINISHED = (  # The plugin was asked to add the size and the key of the segment.
    "010100076f7264657273daaffcd8fceb409182484a09e0f3037d0000000200c1f74b0022e048119a"
    "773ef299bc88040000000001000001a2b49d684b5d030003f4807d0106"
    "0673686f702f024c4c6f72646572732d32715f3832507a72514a474353456f4a34504d4466512f32"
    "2f30303030303030303030303030303030303030302d7766644c41434c67"
    "53424761647a37796d62794942410100"
)
MANIFEST = b"""{"version":"1","chunkIndex":{"type":"fixed","originalChunkSize":100000,"originalFileSize":1022786,"transformedChunkSize":100000,
"finalTransformedChunkSize":22786},"segmentIndexes":{"offset":{"position":0,"size":200},"timestamp":{"position":200,"size":288},
"producerSnapshot":{"position":488,"size":56},"leaderEpoch":{"position":544,"size":0},"transaction":null},"compression":false,
"remoteLogSegmentMetadata":{"remoteLogSegmentId":{"topicIdPartition":{"topicId":"2q_82PzrQJGCSEoJ4PMDfQ","topicPartition":{"topic":"orders",
"partition":1}},"id":"ZLiDiIvqRViyV6pftX3dBQ"},"startOffset":0,"endOffset":102,"maxTimestampMs":1798329533101,"brokerId":1,
"eventTimestampMs":1798326544159,"segmentLeaderEpochs":{"0":0},"txnIdxEmpty":true}}"""  # noqa: E501


@pytest.mark.parametrize(
    ("value", "partition", "segment"),
    [(ADDED, 2, SEGMENT), (ADDED_WITH_ABORTED, 3, WITH_ABORTED)],
    ids=["plain", "aborted"],
)
def test_raftlog_writes_the_same_record_for_a_new_segment(
    value: str, partition: int, segment: RemoteSegment
) -> None:
    record = records.added(
        NAME._replace(partition=partition),
        segment,
        broker_id=1,
        has_aborted=segment is WITH_ABORTED,
    )
    assert records.encode(record).hex() == value
    assert records.decode(bytes.fromhex(value)) == record


def test_the_plugins_own_metadata_has_the_key_that_raftlog_uses() -> None:
    record = records.decode(bytes.fromhex(FINISHED))
    assert (record.segment_id.name, record.segment_id.id.bytes, record.state) == (
        NAME,
        SEGMENT.id,
        SegmentState.COPY_FINISHED,
    )
    assert record.custom_metadata.endswith(key_of(NAME, SEGMENT).encode())
    assert records.encode(record).hex() == FINISHED


def test_records_go_to_the_same_partitions() -> None:
    assert [
        records.metadata_partition(NAME._replace(partition=index), 50) for index in range(4)
    ] == [30, 41, 13, 13]


def test_a_manifest_describes_its_segment() -> None:
    manifest = Manifest.parse(MANIFEST)
    name, segment = manifest.described()
    assert (
        key_of(name, segment)
        == "orders-2q_82PzrQJGCSEoJ4PMDfQ/1/00000000000000000000-ZLiDiIvqRViyV6pftX3dBQ"
    )
    assert (segment.end_offset, segment.size_bytes, segment.epochs, manifest.checksums) == (
        103,
        SEGMENT.size_bytes,
        ((0, 0),),
        None,
    )
