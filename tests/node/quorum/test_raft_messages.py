"""The codec of the voters' messages: round trips, and invalid messages."""

from __future__ import annotations

import random
import struct
from typing import get_args, get_type_hints

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftlog.node.quorum.message_types import Message
from raftlog.node.quorum.messages import (
    _KIND_APPEND,
    _LAYOUTS,
    FrameReceiver,
    FrameSender,
    MalformedMessage,
    decode_message,
    encode_message,
)

INT64 = st.integers(0, 2**62)


@st.composite
def appends(draw: st.DrawFn) -> dict[str, object]:
    previous = draw(INT64)
    previous_term = draw(st.integers(0, 100))
    terms = sorted(draw(st.lists(st.integers(previous_term, 200), max_size=5)))
    entries = [
        (draw(st.binary(min_size=1, max_size=50)), previous + 1 + position, term)
        for position, term in enumerate(terms)
    ]
    return {
        "type": "append_entries",
        "term": 200,
        "commit_index": draw(INT64),
        "prevLogIdx": previous,
        "prevLogTerm": previous_term,
        "entries": entries,
    }


@st.composite
def parts(draw: st.DrawFn) -> dict[str, object]:
    previous_term, entry_term, term = sorted(draw(st.tuples(INT64, INT64, INT64)))
    data = draw(st.binary(min_size=1, max_size=50))
    position = draw(st.integers(0, 1000))
    return {
        "type": "entry_part",
        "term": term,
        "commit_index": draw(INT64),
        "index": draw(st.integers(1, 2**62)),
        "entry_term": entry_term,
        "previous_term": previous_term,
        "position": position,
        "total_bytes": position + len(data) + draw(st.integers(0, 1000)),
        "data": data,
    }


MESSAGES = st.one_of(
    appends(),
    st.builds(lambda term: {"type": "response_vote", "term": term}, INT64),
    st.builds(
        lambda a, b, c: {
            "type": "request_vote",
            "term": a,
            "last_log_index": b,
            "last_log_term": c,
        },
        INT64,
        INT64,
        INT64,
    ),
    st.builds(
        lambda a, b: {"type": "append_entries", "term": a, "commit_index": b, "serialized": None},
        INT64,
        INT64,
    ),
    st.builds(
        lambda a, b, c, d: {
            "type": "next_node_idx",
            "term": a,
            "next_node_idx": b,
            "reset": c,
            "success": d,
        },
        INT64,
        INT64,
        st.booleans(),
        st.booleans(),
    ),
    st.just({"type": "keepalive"}),
    st.builds(lambda term: {"type": "confirm", "term": term}, INT64),
    st.builds(lambda a, b: {"type": "confirmed", "term": a, "last_index": b}, INT64, INT64),
    st.builds(lambda version: {"type": "version", "version": version}, st.integers(0, 1000)),
    st.builds(
        lambda a, b, c: {"type": "pre_vote", "term": a, "last_log_index": b, "last_log_term": c},
        INT64,
        INT64,
        INT64,
    ),
    st.builds(
        lambda a, b: {"type": "pre_vote_answer", "term": a, "granted": b}, INT64, st.booleans()
    ),
    st.builds(
        lambda a, b, c: {"type": "part_received", "term": a, "index": b, "position": c},
        INT64,
        INT64,
        st.integers(0, 1000),
    ),
    parts(),
)


@given(MESSAGES)
def test_round_trip(message: dict[str, object]) -> None:
    kind, body = encode_message(message)
    assert decode_message(kind, memoryview(body)) == message


@given(MESSAGES, st.integers(0, 2**32))
def test_damage_is_malformed_or_another_message(message: dict[str, object], seed: int) -> None:
    rng = random.Random(seed)
    frame = bytearray(FrameSender(5).encode(message))
    fate = rng.random()
    if fate < 0.4:
        del frame[rng.randrange(len(frame)) :]
    elif fate < 0.8:
        frame[rng.randrange(len(frame))] ^= 1 << rng.randrange(8)
    else:
        frame += bytes(rng.randint(1, 20))
    try:
        decoded = FrameReceiver(5).decode(bytes(frame))
    except MalformedMessage:
        return
    assert decoded is None or len(FrameSender(5).encode(decoded)) == len(frame), (
        "only a whole message is accepted"
    )


@given(st.binary(max_size=200))
def test_random_bytes_are_malformed_unless_they_are_a_whole_message(noise: bytes) -> None:
    refused = set()
    for kind in range(-1, 20):
        try:
            message = decode_message(kind, memoryview(noise))
        except MalformedMessage:
            refused.add(kind)
            continue
        same_kind, body = encode_message(message)
        assert (same_kind, len(body)) == (kind, len(noise))
    assert {-1, 0, 19} < refused, "these kinds do not exist, and no size fits all others"


def test_a_huge_count_is_refused_without_allocating_memory() -> None:
    kind, body = encode_message(
        {
            "type": "append_entries",
            "term": 1,
            "commit_index": 0,
            "prevLogIdx": 1,
            "prevLogTerm": 0,
            "entries": [],
        }
    )
    with pytest.raises(MalformedMessage):
        decode_message(kind, memoryview(body[:-4] + b"\x7f\xff\xff\xff"))


def test_each_decoded_message_has_the_keys_of_its_type() -> None:
    """mypy can't see this, because the decoder takes the keys from a table of layouts."""
    declared = set()
    for message_type in get_args(Message):
        hints = get_type_hints(message_type)
        (name,) = get_args(hints["type"])
        declared.add((name, frozenset(hints)))

    append = struct.pack(">qqqqi", 1, 1, 1, 1, 0)
    decoded = [decode_message(_KIND_APPEND, memoryview(append))]
    for layout in _LAYOUTS.values():
        numbers = [0 if field == "position" else 1 for field in layout.fields]
        body = layout.numbers.pack(*numbers) + (b"x" if layout.rest else b"")
        decoded.append(decode_message(layout.kind, memoryview(body)))
    assert {(message["type"], frozenset(message)) for message in decoded} == declared
