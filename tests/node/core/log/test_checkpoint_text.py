"""The text of checkpoints: line breaks and the checksum."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from uuid import UUID

import pytest

from raftlog.base.ids import NO_UUID, TopicPartition
from raftlog.node.storage.side_files import checkpoints

TOPIC_ID = UUID(int=0x1234_5678_9ABC)
OFFSETS = {TopicPartition("t", 0): 14, TopicPartition("t", 1): 7}
TAGS = dict.fromkeys(OFFSETS, checkpoints.tag_of(TOPIC_ID))


def parse_epochs(text: str) -> object:
    return checkpoints.parse_epochs(text, NO_UUID).entries()


FILES = {
    "no epochs": (checkpoints.format_epochs([], TOPIC_ID), parse_epochs),
    "one epoch": (checkpoints.format_epochs([(1, 14)], TOPIC_ID), parse_epochs),
    "two epochs": (checkpoints.format_epochs([(1, 14), (3, 20)], TOPIC_ID), parse_epochs),
    "no offsets": (checkpoints.format_offsets({}), checkpoints.TaggedOffsets.parse),
    "offsets": (checkpoints.format_offsets(OFFSETS), checkpoints.TaggedOffsets.parse),
    "tagged offsets": (checkpoints.format_offsets(OFFSETS, TAGS), checkpoints.TaggedOffsets.parse),
}
each_file = pytest.mark.parametrize(("content", "parse"), FILES.values(), ids=FILES)


@each_file
def test_each_flipped_bit_is_noticed(content: bytes, parse: Callable[[str], object]) -> None:
    """One bit turns a line feed into a vertical tab, and a tab into a carriage return."""
    accepted = []
    for position in range(len(content)):
        for bit in range(8):
            flipped = bytearray(content)
            flipped[position] ^= 1 << bit
            with contextlib.suppress(ValueError):
                parse(flipped.decode())
                accepted.append(bytes(flipped))
    assert not accepted


@each_file
def test_windows_line_breaks_are_valid(content: bytes, parse: Callable[[str], object]) -> None:
    text = content.decode()
    assert parse(text.replace("\n", "\r\n")) == parse(text)
