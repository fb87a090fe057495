"""Records that Avro for Java writes stay the same when the codec decodes and encodes them.

Needs a JDK and Maven, which downloads Avro.
"""

from __future__ import annotations

import subprocess
from pathlib import Path
from random import Random
from typing import Final

import pytest
from matrix.outcome import Skipped
from matrix.programs import JVM, SOURCES, built_with_maven

from raftlog.clients.records.formats.avro import Avro
from tests.generated_schemas import AvroSchema

JARS: Final = {"org.apache.avro:avro": "1.12.0"}


@pytest.mark.long
def test_records_of_random_schemas(tmp_path: Path) -> None:
    try:
        class_path = built_with_maven(tmp_path / "avro", JARS, SOURCES / "avro")
    except Skipped as reason:
        pytest.skip(f"Avro for Java is not tested: {reason}")
    texts = [AvroSchema(Random(seed), fixed_size_min=0).text for seed in range(1000)]
    done = subprocess.run(
        [*JVM, "-cp", class_path, "RandomRecords"],
        input="\n".join(texts),
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert done.returncode == 0, done.stderr
    for text, line in zip(texts, done.stdout.splitlines(), strict=True):
        avro = Avro(text, {})
        for in_blocks, usual in (map(bytes.fromhex, record.split("/")) for record in line.split()):
            shown = avro.to_json(usual)
            assert avro.from_json(shown) == usual, (text, shown)
            assert avro.to_json(in_blocks) == shown, text
