"""Parsing of options and arguments: partitions, offsets, times, configs and groups."""

from __future__ import annotations

import time

import pytest
from raftlog_cli.commands.configs import documentation_text
from raftlog_cli.commands.topics.changes import parse_offsets
from raftlog_cli.commands.topics.command import parse_assignment as parse_replica_assignment
from raftlog_cli.terminal.output import print_rows

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.messages import decode_response, encode_response
from raftlog.base.text.display import counted, iso_time, size_text
from raftlog.clients.admin.arguments import past_timestamp
from raftlog.clients.admin.groups import STATES
from raftlog.clients.admin.queries.configs import (
    APPEND,
    DELETE,
    SET,
    SUBTRACT,
    Change,
    Resource,
    parse_change,
    parse_changes,
    parse_resource,
)
from raftlog.clients.admin.queries.groups import parse_assignment
from raftlog.clients.admin.queries.names import kafka_names, state_name
from raftlog.clients.admin.queries.offsets import OFFSET_MAX, OffsetChoice
from raftlog.clients.admin.queries.partitions import (
    Choice,
    choose_partitions,
    parse_choice,
    parse_numbers,
)
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.connection.time_arguments import parse_duration, parse_timestamp

METADATA = 3


def metadata() -> object:
    topics = [
        {
            "name": name,
            "is_internal": name.startswith("__"),
            "partitions": [{"partition_index": number} for number in range(count)],
        }
        for name, count in (("orders", 3), ("orders-old", 1), ("__consumer_offsets", 2))
    ]
    topics.append({"name": "secret", "error_code": 29, "partitions": []})
    return decode_response(METADATA, 12, encode_response(METADATA, 12, 1, {"topics": topics}))[1]


def test_choose_partitions() -> None:
    assert parse_choice("orders") == Choice("orders")
    assert parse_choice("orders:3,0-1,3") == Choice("orders", (3, 0, 1))
    found = metadata()
    assert [str(key) for key in choose_partitions(found, [])] == [
        "orders-0",
        "orders-1",
        "orders-2",
        "orders-old-0",
    ]
    assert [
        str(key)
        for key in choose_partitions(
            found, [Choice("orders", (1,)), Choice("*old"), Choice("orders", (1,))]
        )
    ] == [
        "orders-1",
        "orders-old-0",
    ]
    assert len(choose_partitions(found, [], internal=True)) == 6
    assert [str(key) for key in choose_partitions(found, [Choice("__consumer_offsets", (1,))])] == [
        "__consumer_offsets-1"
    ]
    for choice, problem in (
        (Choice("secret"), "topic authorization failed"),
        (Choice("x*"), "no such topic"),
        (Choice("orders", (3,)), "it has 0 to 2"),
    ):
        with pytest.raises(ClientError, match=problem):
            choose_partitions(found, [choice])


@pytest.mark.parametrize(
    "text",
    [
        "",
        ":1",
        "orders:",
        "orders:x",
        "orders:2-1",
        "orders:1-",
        "orders:-1",
        "orders:0-9999999",
        "orders:1,,2",
    ],
)
def test_invalid_partitions(text: str) -> None:
    with pytest.raises(InvalidArgument):
        parse_choice(text)


def test_offsets_to_delete_before() -> None:
    assert parse_numbers("1, 2") == (1, 2)
    assert parse_offsets([]) == ({}, -1)
    assert parse_offsets(["0=5", "3=-1"]) == ({0: 5, 3: -1}, None)
    assert parse_offsets(["0=5", "7"]) == ({0: 5}, 7)
    for texts in (["x"], ["0=x"], ["x=0"], ["-2"], ["0=1", "0=2"], ["1", "2"], ["=3"]):
        with pytest.raises(InvalidArgument):
            parse_offsets(texts)


def test_times_and_durations() -> None:
    assert parse_timestamp("2023-11-14T22:13:20.009+00:00", "--at") == 1_700_000_000_009
    assert parse_duration("1h30m", "--by") == 5_400_000
    with pytest.raises(InvalidArgument, match="--at 1700000000 is in seconds"):
        parse_timestamp("1700000000", "--at")
    with pytest.raises(InvalidArgument, match="--by '5' has no unit"):
        parse_duration("5", "--by")
    assert iso_time(1_700_000_000_009) == "2023-11-14T22:13:20.009Z"


def test_a_deletion_before_a_number_in_the_future_is_refused() -> None:
    assert (
        past_timestamp("2023-11-14T22:13:20.009Z", "--before", instead="--all") == 1_700_000_000_009
    )
    assert past_timestamp("now", "--before", instead="--all") <= time.time() * 1000
    assert past_timestamp("2099-01-01T00:00Z", "--before", instead="--all") == 4_070_908_800_000
    with pytest.raises(InvalidArgument, match=r"in the future .* would delete all records"):
        past_timestamp("253402300799999", "--before", instead="--all")


def test_changes_of_configs() -> None:
    assert parse_change("a=1") == Change("a", SET, "1")
    assert parse_change("a = b=c") == Change("a", SET, "b=c")
    assert parse_change("a+=x,y") == Change("a", APPEND, "x,y")
    assert parse_change("a-=x") == Change("a", SUBTRACT, "x")
    assert parse_change("a=") == Change("a", SET, "")
    assert parse_changes(["a=1"], ["b"]) == [Change("a", SET, "1"), Change("b", DELETE, None)]
    for settings, unset in ((["a"], []), (["=1"], []), (["+=1"], []), ([], []), (["a=1"], ["a"])):
        with pytest.raises(InvalidArgument):
            parse_changes(settings, unset)


def test_parse_resources() -> None:
    assert parse_resource("topics", "orders") == Resource("topic", "orders")
    everyone = parse_resource("broker", "default")
    assert (everyone.name, everyone.node_id, everyone.fields, str(everyone)) == (
        "",
        None,
        {"type": "broker", "name": "default"},
        "all brokers",
    )
    assert parse_resource("brokers", "3").node_id == 3
    assert parse_resource("client-metrics", "m") == Resource("client-metrics", "m")
    for kind, name in (
        ("user", "x"),
        ("broker", "x"),
        ("broker-logger", "default"),
        ("topic", ""),
        ("group", ""),
    ):
        with pytest.raises(InvalidArgument):
            parse_resource(kind, name)


@pytest.mark.parametrize(
    ("choice", "committed", "expected"),
    [
        pytest.param(OffsetChoice(to_offset=0), 15, 10, id="before-the-start"),
        pytest.param(OffsetChoice(to_offset=OFFSET_MAX), 15, 20, id="beyond-the-end"),
        pytest.param(OffsetChoice(to_offset=12), 15, 12, id="within-the-log"),
        pytest.param(OffsetChoice(shift_by=0), 15, 15, id="no-shift"),
        pytest.param(OffsetChoice(shift_by=0), None, 20, id="no-shift-without-commit"),
        pytest.param(OffsetChoice(shift_by=0), 5, 10, id="no-shift-from-deleted-offset"),
        pytest.param(OffsetChoice(shift_by=-2), 15, 13, id="shift-back"),
        pytest.param(OffsetChoice(shift_by=-9), 15, 10, id="shift-before-the-start"),
        pytest.param(OffsetChoice(time_ms=7), 15, 17, id="time"),
    ],
)
def test_new_offsets(choice: OffsetChoice, committed: int | None, expected: int) -> None:
    assert choice.offset_in(committed, start=10, end=20, at_time=17) == expected


def test_the_new_offset_is_the_end_if_all_records_are_older() -> None:
    assert OffsetChoice(time_ms=7).offset_in(15, start=10, end=20, at_time=-1) == 20


def test_names_of_states() -> None:
    assert state_name("PreparingRebalance") == "preparing rebalance"
    assert kafka_names(
        ["preparing-rebalance", "Stable", "completing rebalance"], STATES, "--state"
    ) == [
        "PreparingRebalance",
        "Stable",
        "CompletingRebalance",
    ]


def test_parse_the_assignment_of_a_classic_member() -> None:
    data = b"\0\1\0\0\0\1\0\5first\0\0\0\2\0\0\0\1\0\0\0\0\xff\xff\xff\xff"
    assert parse_assignment(data) == (TopicPartition("first", 0), TopicPartition("first", 1))
    assert all(parse_assignment(data[:size]) == () for size in range(len(data) - 4))
    assert parse_assignment(b"\0\0\x7f\xff\xff\xff\0\1t\x7f\xff\xff\xff") == ()
    assert parse_assignment(b"") == ()


def test_replica_assignments() -> None:
    assert parse_replica_assignment("1:2,3") == [[1, 2], [3]]


def test_tables_and_texts(capsys: pytest.CaptureFixture[str]) -> None:
    assert [size_text(size) for size in (0, 1023, 1536, 1 << 30, 1 << 50)] == [
        "0 B",
        "1023 B",
        "1.5 KiB",
        "1.0 GiB",
        "1024.0 TiB",
    ]
    assert (counted(1, "move"), counted(1200, "move")) == ("1 move", "1,200 moves")
    assert (
        documentation_text("See <a href='x'>this</a> &amp; that, if a &lt; b.")
        == "    See this & that, if a < b."
    )
    print_rows(["a_b", "c"], [{"a_b": (1, 2), "c": None, "d": 0}, {"a_b": (), "c": 10}])
    assert capsys.readouterr().out == "A B   C\n1,2   -\n-    10\n"
