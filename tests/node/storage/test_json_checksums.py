"""Checksums in small JSON files, and the correction of one flipped bit."""

from __future__ import annotations

import json
import random
from unittest import mock

import pytest

from raftlog.base.protocol import checksum
from raftlog.base.protocol.checksum import crc32c
from raftlog.base.slices import at_once
from raftlog.node.storage.side_files.bit_flips import with_bit_restored
from raftlog.node.storage.side_files.json_checksums import verified, with_checksum

PLAIN = b'{"leaderEpoch":17,"votedId":2}'
CONTENT = with_checksum(PLAIN)


def flipped(content: bytes, *bits: int) -> bytes:
    return (int.from_bytes(content) ^ sum(1 << bit for bit in bits)).to_bytes(len(content))


def test_other_readers_see_one_more_field() -> None:
    assert json.loads(CONTENT) == json.loads(PLAIN) | {"crc32c": f"{crc32c(PLAIN[:-1]):08x}"}


def test_a_file_without_a_checksum_is_accepted() -> None:
    assert verified(PLAIN) == PLAIN


def test_each_flipped_bit_is_corrected() -> None:
    assert {verified(flipped(CONTENT, bit)) for bit in range(8 * len(CONTENT))} == {CONTENT}


@pytest.mark.parametrize(
    "content",
    [b"", bytes(len(CONTENT)), CONTENT[:-4], CONTENT.replace(b"17", b"98"), b"\xffsecret", b"[]"],
    ids=["empty", "zeros", "cut", "changed-digits", "not-utf8", "list"],
)
def test_other_damage_is_an_error_without_bytes_of_the_file(content: bytes) -> None:
    with pytest.raises(ValueError, match=r"^its? [a-zA-Z ]+$"):
        verified(content)


def test_one_bit_is_found_in_a_large_batch_and_two_are_not() -> None:
    rng = random.Random(1)
    content = rng.randbytes(20_000)
    for _ in range(10):
        first, second = rng.sample(range(8 * len(content)), 2)
        assert at_once(with_bit_restored(flipped(content, first), crc32c(content))) == content
        assert at_once(with_bit_restored(flipped(content, first, second), crc32c(content))) is None


def test_crcmod_computes_the_checksums_of_small_files() -> None:
    with mock.patch.object(checksum, "crc32c", side_effect=AssertionError):
        assert checksum.state_file_crc32c(b"123456789") == 0xE3069283
        assert verified(with_checksum(PLAIN)) == CONTENT


@pytest.mark.parametrize("size", [0, 300, checksum.SMALL_BYTES_MAX, checksum.SMALL_BYTES_MAX + 1])
def test_state_files_and_batches_have_the_same_checksum(size: int) -> None:
    content = random.Random(size).randbytes(size)
    assert checksum.state_file_crc32c(content) == crc32c(memoryview(bytearray(content)))
