"""The records of streams groups, compared with bytes written by hand from Kafka's schemas."""

from __future__ import annotations

import struct

import pytest

from raftlog.node.core.coordinators.groups.codec import decode, encode_key, encode_value
from raftlog.node.core.coordinators.groups.streams import records as r
from raftlog.node.core.coordinators.groups.streams.records import Task
from raftlog.node.core.coordinators.groups.streams.topology import (
    CopartitionGroup,
    Subtopology,
    TopicConfig,
    TopicInfo,
    Topology,
)


def s(text: str) -> bytes:
    return struct.pack(">h", len(text)) + text.encode()


def c(text: str) -> bytes:
    return bytes([len(text) + 1]) + text.encode()


@pytest.mark.parametrize(
    ("key", "expected"),
    [
        pytest.param(r.StreamsGroupKey("grp"), b"\0\x11" + s("grp"), id="group"),
        pytest.param(
            r.MemberMetadataKey("grp", "m"), b"\0\x13" + s("grp") + s("m"), id="member-metadata"
        ),
        pytest.param(r.TargetEpochKey("grp"), b"\0\x14" + s("grp"), id="target-epoch"),
        pytest.param(
            r.TargetMemberKey("grp", "m"), b"\0\x15" + s("grp") + s("m"), id="target-member"
        ),
        pytest.param(
            r.CurrentAssignmentKey("grp", "m"),
            b"\0\x16" + s("grp") + s("m"),
            id="current-assignment",
        ),
        pytest.param(r.TopologyKey("grp"), b"\0\x17" + s("grp"), id="topology"),
    ],
)
def test_keys(key, expected):
    assert encode_key(key) == expected
    found = decode(expected, None)
    assert found is not None
    assert type(found.key) is type(key)
    assert found == (key, None)


def i(*numbers: int) -> bytes:
    return struct.pack(f">{len(numbers)}i", *numbers)


ENDPOINT = r.Endpoint("h", 60000)
VALUES = [
    (r.StreamsGroupValue(epoch=5, metadata_hash=-2), i(5) + struct.pack(">q", -2) + b"\0"),
    (
        r.StreamsGroupValue(epoch=5, validated_epoch=3, configs=(r.AssignmentConfig("k", "v"),)),
        i(5) + bytes(8) + b"\x02\0\x04" + i(3) + b"\x01\x06\x02" + c("k") + c("v") + b"\0",
    ),
    (
        r.MemberMetadata(
            client_id="c",
            client_host="/h",
            rebalance_timeout_ms=300,
            topology_epoch=1,
            process_id="p",
            endpoint=ENDPOINT,
        ),
        b"\0\0"
        + c("c")
        + c("/h")
        + i(300, 1)
        + c("p")
        + b"\x01"
        + c("h")
        + struct.pack(">H", 60000)
        + b"\0"
        + b"\x01\0",
    ),
    (r.TargetEpochValue(9, 1000), i(9) + b"\x01\0\x08" + struct.pack(">q", 1000)),
    (
        r.TaskSets(
            active=frozenset({Task("1", 2), Task("1", 0), Task("0", 7)}),
            standby=frozenset({Task("0", 1)}),
        ),
        b"\x03"
        + c("0")
        + b"\x02"
        + i(7)
        + b"\0"
        + c("1")
        + b"\x03"
        + i(0, 2)
        + b"\0"
        + b"\x02"
        + c("0")
        + b"\x02"
        + i(1)
        + b"\0"
        + b"\x01\0",
    ),
    (
        r.CurrentAssignment(
            epoch=4,
            previous_epoch=3,
            state=r.MemberState.UNREVOKED,
            active={Task("0", 1): 4},
            revoking_standby=frozenset({Task("0", 2)}),
        ),
        i(4, 3)
        + b"\x02\x02"
        + c("0")
        + b"\x02"
        + i(1)
        + b"\x01\0\x05\x02"
        + i(4)
        + b"\x01\x01\x01\x02"
        + c("0")
        + b"\x02"
        + i(2)
        + b"\0\x01\0",
    ),
    (
        Topology(
            1,
            (
                Subtopology(
                    "0",
                    ("in",),
                    (),
                    (TopicInfo("log", 0, 3, (TopicConfig("a", "b"),)),),
                    ("out",),
                    (),
                    (CopartitionGroup((0,), (), ()),),
                ),
            ),
        ),
        (
            i(1)
            + b"\x02"
            + c("0")
            + b"\x02"
            + c("in")
            + b"\x01\x02"
            + c("log")
            + i(0)
            + b"\0\x03\x02"
            + c("a")
            + c("b")
            + b"\0\0"
        )
        + (b"\x02" + c("out") + b"\x01\x02\x02\0\0\x01\x01\0\0\0"),
    ),
]


@pytest.mark.parametrize(("value", "expected"), VALUES)
def test_values(value, expected):
    assert encode_value(value) == b"\0\0" + expected
    key = {
        r.StreamsGroupValue: r.StreamsGroupKey("g"),
        r.MemberMetadata: r.MemberMetadataKey("g", "m"),
        r.TargetEpochValue: r.TargetEpochKey("g"),
        r.TaskSets: r.TargetMemberKey("g", "m"),
        r.CurrentAssignment: r.CurrentAssignmentKey("g", "m"),
        Topology: r.TopologyKey("g"),
    }[type(value)]
    assert decode(encode_key(key), b"\0\0" + expected) == (key, value)


def test_members_in_an_unknown_state_are_kept():
    encoded = bytearray(encode_value(r.CurrentAssignment()))
    encoded[10] = 9
    found = decode(encode_key(r.CurrentAssignmentKey("g", "m")), bytes(encoded))
    assert found is not None
    assert found.value == r.CurrentAssignment(state=r.MemberState.UNKNOWN)
