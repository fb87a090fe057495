"""The encoding of metadata records.

The tests use fixed examples, round trips of every type and version, and damaged bytes.
"""

from __future__ import annotations

import contextlib
import typing
import uuid

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kio.serial.readers import read_unsigned_varint

from raftlog.base.protocol.declarations import Layout, declared_fields
from raftlog.base.protocol.primitives import read_uvarint, write_uvarint
from raftlog.base.protocol.structures import without_none
from raftlog.node.core.metadata import records as r
from tests.seeds import SEED

TOPIC_ID = uuid.UUID("00112233-4455-6677-8899-aabbccddeeff")
ONE = "00000000000000000000000000000001"

# Written by hand from Kafka's schemas: frame version, type, version, then the body.
EXAMPLES = {
    "01 0c 00  11 6d657461646174612e76657273696f6e 0019 00": r.FeatureLevelRecord(
        name="metadata.version", feature_level=25
    ),
    "01 17 00  01 00 12 12 426f6f747374726170207265636f726473": r.BeginTransactionRecord(
        name="Bootstrap records"
    ),
    "01 18 00  00": r.EndTransactionRecord(),
    "01 14 00  00": r.NoOpRecord(),
    "01 02 00  02 74 00112233445566778899aabbccddeeff 00": r.TopicRecord(
        name="t", topic_id=TOPIC_ID
    ),
    "01 09 00  00112233445566778899aabbccddeeff 00": r.RemoveTopicRecord(topic_id=TOPIC_ID),
    "01 04 00  02 02 74 02 61 02 62 00": r.ConfigRecord(
        resource_type=2, resource_name="t", name="a", value="b"
    ),
    "01 04 00  02 02 74 02 61 00 00": r.ConfigRecord(
        resource_type=2, resource_name="t", name="a", value=None
    ),
    "01 0f 00  00000001 0000000000000007 00000000000003e8 00": r.ProducerIdsRecord(
        broker_id=1, broker_epoch=7, next_producer_id=1000
    ),
    "01 11 03  00000001 0000000000000007 01 00 01 01": r.BrokerRegistrationChangeRecord(
        broker_id=1, broker_epoch=7, fenced=1
    ),
    "01 11 03  00000001 0000000000000007 01 00 01 ff": r.BrokerRegistrationChangeRecord(
        broker_id=1, broker_epoch=7, fenced=-1
    ),
    (
        "01 03 02  00000000 00112233445566778899aabbccddeeff 02 00000001 02 00000001 01 01 "
        f"00000001 00000000 00000000 02 {ONE} 00"
    ): r.PartitionRecord(
        partition_id=0,
        topic_id=TOPIC_ID,
        replicas=(1,),
        isr=(1,),
        leader=1,
        leader_epoch=0,
        partition_epoch=0,
        directories=(uuid.UUID(int=1),),
    ),
    (
        "01 05 02  00000003 00112233445566778899aabbccddeeff 02  00 05 02 00000002  01 04 00000002"
    ): r.PartitionChangeRecord(partition_id=3, topic_id=TOPIC_ID, isr=(2,), leader=2),
    # Tagged fields are sorted by their tag: 5 is the recovery state, 6 the ELR, 8 the directories.
    (
        "01 05 02  00000003 00112233445566778899aabbccddeeff 03  05 01 01  06 01 01 "
        f" 08 11 02 {ONE}"
    ): r.PartitionChangeRecord(
        partition_id=3,
        topic_id=TOPIC_ID,
        leader_recovery_state=1,
        eligible_leader_replicas=(),
        directories=(uuid.UUID(int=1),),
    ),
    (
        f"01 00 04  00000001 00 {ONE} 0000000000000005 02 02 50 02 68 2384 0000 00  02 02 66 0001 "
        f"0019 00  00 01 00 01  00 11 02 {ONE}"
    ): (
        r.RegisterBrokerRecord(
            broker_id=1,
            incarnation_id=uuid.UUID(int=1),
            broker_epoch=5,
            end_points=(r.RecordEndpoint(name="P", host="h", port=9092, security_protocol=0),),
            features=(
                r.RecordFeature(name="f", min_supported_version=1, max_supported_version=25),
            ),
            rack=None,
            log_dirs=(uuid.UUID(int=1),),
        )
    ),
}


@pytest.mark.parametrize(
    ("text", "record"),
    EXAMPLES.items(),
    ids=lambda value: value[:8] if isinstance(value, str) else "",
)
def test_examples(text: str, record: r.MetadataRecord) -> None:
    value = bytes.fromhex(text)
    assert r.encode(record).hex() == value.hex()
    assert r.decode(value) == record


def test_every_type_of_the_table_is_known() -> None:
    assert sorted(r.TYPES) == [0, 1, 2, 3, 4, 5, 7, 8, 9, 10, 11, 12, 14, 15, *range(17, 30)]
    versions = {api_key: cls.version_max for api_key, cls in r.TYPES.items() if cls.version_max}
    assert versions == {0: 4, 3: 2, 5: 2, 17: 3}


@pytest.mark.parametrize(
    ("record", "level", "version"),
    [
        pytest.param(
            r.PartitionChangeRecord(partition_id=0, topic_id=TOPIC_ID, leader=1),
            23,
            2,
            id="partition-change",
        ),
        pytest.param(
            r.BrokerRegistrationChangeRecord(broker_id=1, broker_epoch=1, fenced=1),
            30,
            3,
            id="registration-change",
        ),
    ],
)
def test_versions_of_records_follow_the_metadata_version(
    record: r.MetadataRecord, level: int, version: int
) -> None:
    assert r.encode(record, metadata_version=level - 1)[2] == version - 1
    assert r.encode(record, metadata_version=level)[2] == version


PRIMITIVES: dict[str, st.SearchStrategy[typing.Any]] = {
    "bool": st.booleans(),
    "int8": st.integers(-128, 127),
    "int16": st.integers(-(2**15), 2**15 - 1),
    "uint16": st.integers(0, 2**16 - 1),
    "int32": st.integers(-(2**31), 2**31 - 1),
    "int64": st.integers(-(2**63), 2**63 - 1),
    "float64": st.floats(allow_nan=False),
    "string": st.text(max_size=200),
    "bytes": st.binary(max_size=200),
    "uuid": st.uuids(),
}


def values_of(hint: typing.Any) -> st.SearchStrategy[typing.Any]:
    kind, is_nullable = without_none(hint)
    if typing.get_origin(kind) is typing.Annotated:
        values = PRIMITIVES[typing.get_args(kind)[1]]
    elif typing.get_origin(kind) is tuple:
        values = st.lists(values_of(typing.get_args(kind)[0]), max_size=9).map(tuple)
    else:
        values = structures(kind, 99)
    return values | st.none() if is_nullable else values


def structures(cls: type, version: int) -> st.SearchStrategy[typing.Any]:
    """Generate instances of `cls` that can be encoded in `version`."""
    return st.builds(
        cls,
        **{
            name: values_of(hint)
            for name, hint, _, versions in declared_fields(cls)
            if versions.since <= version
        },
    )


RECORDS = st.one_of([structures(cls, cls.version_max) for cls in r.TYPES.values()])


@given(RECORDS)
def test_round_trip(record: r.MetadataRecord) -> None:
    value = r.encode(record)
    assert r.decode(value) == record
    for size in range(len(value)):
        with pytest.raises(r.MetadataRecordError):
            r.decode(value[:size])
    with pytest.raises(r.MetadataRecordError):
        r.decode(value + b"\0")


@pytest.mark.parametrize(
    ("cls", "version"),
    [(cls, version) for cls in r.TYPES.values() for version in range(cls.version_max + 1)],
)
@pytest.mark.seeded
def test_every_version_is_read(cls: type[r.MetadataRecord], version: int) -> None:
    @settings(max_examples=settings().max_examples if SEED else 15)
    @given(structures(cls, version))
    def check(record: r.MetadataRecord) -> None:
        out = bytearray((1, cls.api_key, version))
        Layout(cls, version).write(out, record)
        assert r.decode(bytes(out)) == record
        with pytest.raises(r.MetadataRecordError):
            r.decode(bytes(out[:-1]))

    check()


@given(st.binary(max_size=60))
def test_arbitrary_bytes_are_read_or_refused(value: bytes) -> None:
    with contextlib.suppress(r.MetadataRecordError):
        r.decode(value)


@given(st.integers(0, 2**32 - 1))
def test_varints_are_encoded_as_in_kafka(value: int) -> None:
    out = bytearray()
    write_uvarint(out, value)
    assert read_unsigned_varint(memoryview(bytes(out)), 0) == (value, len(out))
    assert read_uvarint(bytes(out), 0) == (value, len(out))


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("02 14 00 00", "frame version 2"),
        ("01 63 00 00", "unknown metadata record type 99"),
        ("01 14 01 00", "NoOpRecord version 1 is unknown"),
        ("01 14 00 00 00", "1 bytes too many"),
        ("01 14", "malformed"),
    ],
)
def test_errors_name_the_reason(text: str, problem: str) -> None:
    with pytest.raises(r.MetadataRecordError, match=problem):
        r.decode(bytes.fromhex(text))


def test_unknown_tagged_fields_are_skipped() -> None:
    assert r.decode(bytes.fromhex("01 14 00 01 07 02 abcd")) == r.NoOpRecord()


def test_a_field_that_the_version_lacks_is_an_error() -> None:
    record = r.PartitionChangeRecord(
        partition_id=0, topic_id=TOPIC_ID, eligible_leader_replicas=(1,)
    )
    with pytest.raises(ValueError, match="eligible_leader_replicas"):
        r.encode(record, metadata_version=22)
