"""The bytes between controllers stay as the last release expects them. Older ones are refused."""

from __future__ import annotations

import random
import uuid

import pytest

from raftlog.node.quorum.membership.identity import VoterIdentity
from raftlog.node.quorum.message_types import Message
from raftlog.node.quorum.messages import VERSION, FrameReceiver, FrameSender
from raftlog.node.quorum.peers.handshake import (
    WELCOME,
    Handshake,
    VoterRefused,
    check_first_message,
)
from raftlog.node.quorum.voter_set import VoterSet
from raftlog.testing.simulation.memory_files import MemoryFiles

FRAMES: list[tuple[Message, str]] = [
    (
        {"type": "request_vote", "term": 7, "last_log_index": 41, "last_log_term": 6},
        "0000000000000005000000000000000101000000000000000700000000000000290000000000000006",
    ),
    ({"type": "response_vote", "term": 7}, "00000000000000050000000000000002020000000000000007"),
    (
        {
            "type": "append_entries",
            "term": 7,
            "commit_index": 40,
            "prevLogIdx": 41,
            "prevLogTerm": 6,
            "entries": [(b"\x01no-op", 42, 7), (b"\x00records", 43, 7)],
        },
        (
            "00000000000000050000000000000003030000000000000007000000000000002800000000000000"
            "29000000000000000600000002000000000000000700000006016e6f2d6f70000000000000000700"
            "000008007265636f726473"
        ),
    ),
    (
        {
            "type": "append_entries",
            "term": 7,
            "commit_index": 40,
            "prevLogIdx": None,
            "prevLogTerm": None,
            "entries": [],
        },
        (
            "000000000000000500000000000000040300000000000000070000000000000028ffffffffffffff"
            "ffffffffffffffffff00000000"
        ),
    ),
    (
        {"type": "append_entries", "term": 7, "commit_index": 40, "serialized": None},
        "000000000000000500000000000000050400000000000000070000000000000028",
    ),
    (
        {"type": "next_node_idx", "term": 7, "next_node_idx": 44, "reset": False, "success": True},
        "00000000000000050000000000000006050000000000000007000000000000002c0001",
    ),
    (
        {
            "type": "snapshot_chunk",
            "term": 7,
            "end_offset": 90,
            "epoch": 6,
            "index": 30,
            "position": 5,
            "total_bytes": 100,
            "data": b"chunk",
        },
        (
            "00000000000000050000000000000007060000000000000007000000000000005a00000000000000"
            "06000000000000001e00000000000000050000000000000064000000056368756e6b"
        ),
    ),
    (
        {"type": "snapshot_progress", "term": 7, "end_offset": 90, "position": 10},
        "00000000000000050000000000000008070000000000000007000000000000005a000000000000000a",
    ),
    ({"type": "keepalive"}, "0000000000000005000000000000000908"),
    ({"type": "confirm", "term": 7}, "0000000000000005000000000000000a090000000000000007"),
    (
        {"type": "confirmed", "term": 7, "last_index": 43},
        "0000000000000005000000000000000b0a0000000000000007000000000000002b",
    ),
    ({"type": "version", "version": VERSION}, "0000000000000005000000000000000c0b00000004"),
]
HELLO = bytes.fromhex(
    "00000003000000010000000000000005000000000000000000000000000000030000000000000000"
    "0000000000000000000163"
)  # Of voter 3, for voter 1 of the cluster "c".
WELCOME_OF_1 = bytes.fromhex("00000000000000000000000000000000000100")


def handshake(node_id: int) -> Handshake:
    identity = VoterIdentity(MemoryFiles(), "/m")
    identity.open(random.Random(node_id))
    return Handshake(
        cluster_id="c",
        node_id=node_id,
        voters=lambda: VoterSet.of({1, 2, 3}),
        identity=identity,
        on_loss=lambda: None,
    )


def test_the_messages_keep_their_bytes() -> None:
    sender = FrameSender(5)
    receiver = FrameReceiver(5)
    for message, frame in FRAMES:
        assert sender.encode(message).hex() == frame
        assert receiver.decode(bytes.fromhex(frame)) == message


def test_the_hello_and_the_welcome_keep_their_bytes() -> None:
    assert len(handshake(3).hello(1, 5)) == len(HELLO)
    voter = handshake(1)
    assert voter.check_hello(HELLO) == (3, 5)
    accepted, welcome = voter.admit(HELLO, is_connected=False)
    assert accepted
    assert WELCOME.unpack_from(welcome)[0] == 0
    assert welcome[WELCOME.size :].hex() == "00000004"


@pytest.mark.parametrize("version", [4, 5])
def test_the_last_release_and_a_later_one_are_accepted(version: int) -> None:
    voter = handshake(3)
    voter.check_welcome(1, WELCOME_OF_1 + version.to_bytes(4))
    assert voter._identity.known(1) == uuid.UUID(int=1)
    check_first_message(1, {"type": "version", "version": version})


@pytest.mark.parametrize(
    ("ending", "first"),
    [
        pytest.param(b"", {"type": "keepalive"}, id="no-version"),
        pytest.param(b"\0\0\0\3", {"type": "version", "version": 3}, id="version-3"),
    ],
)
def test_an_older_release_is_refused(ending: bytes, first: Message) -> None:
    refusal = "node 1 runs a release that is too old for a rolling upgrade: stop all nodes"
    with pytest.raises(VoterRefused, match=refusal):
        handshake(3).check_welcome(1, WELCOME_OF_1 + ending)
    with pytest.raises(VoterRefused, match=refusal):
        check_first_message(1, first)


def test_the_ids_of_directories_are_exchanged() -> None:
    dialling = handshake(3)
    accepting = handshake(1)
    _, welcome = accepting.admit(dialling.hello(1, 5), is_connected=False)
    dialling.check_welcome(1, welcome)
    for one, other, node_id in ((dialling, accepting, 1), (accepting, dialling, 3)):
        assert one._identity.known(node_id) == other._identity.own != uuid.UUID(int=0)
