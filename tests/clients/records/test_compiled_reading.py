"""The compiled reader of records gives the same results as its source, also for damaged ones."""

from __future__ import annotations

import os
import subprocess
import sys
from random import Random

import pytest

from raftlog import compile as compiling
from raftlog.base import compiled
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol import record_fields
from raftlog.base.protocol.batches import HEADER_BYTES, Record, encode_batch, parse_header
from raftlog.clients.records.batch_fetcher import unpacking
from raftlog.clients.records.text.record_types import Consumed

CASES = 20_000
PARTITION = TopicPartition("t", 0)
HEADER = parse_header(encode_batch([Record(0, 2**62, None, None)] * 3, base_offset=2**63 - 4))
# The lowest and highest numbers of 32 and 64 bits, numbers beyond them, and a varint without end.
ODD_VARINTS = [
    *(
        first + b"\xff" * more + last
        for first in (b"\xfe", b"\xff")
        for more in (3, 7, 8)
        for last in (b"\x01", b"\x0f", b"\x7f")
    ),
    b"\xff" * 11,
]


def random_content(random):
    def field():
        return random.choice([None, random.randbytes(random.choice([0, 1, 5, 63, 64, 200]))])

    records = [
        Record(0, random.choice([0, 70, 2**62]), field(), field(), (("é", field()),) * headers)
        for headers in random.choices([0, 0, 1, 3], k=3)
    ]
    content = bytearray(encode_batch(records)[HEADER_BYTES:])
    for _ in range(random.randrange(3)):
        at = random.randrange(min(len(content), random.choice([8, 80, 800])))
        content[at : at + 1] = random.choice([random.randbytes(1), random.choice(ODD_VARINTS)])
    return bytes(content)


def result(read_run, content):
    start = HEADER.base_offset
    return read_run(content, 0, 3, HEADER, start + 1, start + 3, None, PARTITION, Consumed)


def compare():
    """This runs in a process of its own, because a binary can't be unloaded."""
    assert unpacking._read_run is not record_fields.read_run
    assert sys.modules[record_fields.__name__] is record_fields
    random = Random(0)
    malformed = 0
    for _ in range(CASES):
        content = random_content(random)
        expected = result(record_fields.read_run, content)
        assert result(unpacking._read_run, content) == expected, content
        malformed += expected[-1] == record_fields.MALFORMED
    assert CASES // 10 < malformed < CASES * 9 // 10


def test_the_small_build_reads_records_as_the_source_does(tmp_path):
    if problem := compiling.missing_tools():
        pytest.skip(problem)
    compiling.build(tmp_path, is_small=True)
    environment = os.environ | {compiled.VARIABLE: str(tmp_path)}
    subprocess.run([sys.executable, "-P", __file__], env=environment, check=True)


if __name__ == "__main__":
    compare()
