"""Reads the files of clusters and lakes without their compression, to search them for a value."""

from collections.abc import Iterator
from pathlib import Path

import fastavro
import pyarrow.parquet as pq
from kafka.record import MemoryRecords


def contents_of(*directories: Path) -> Iterator[tuple[Path, bytes]]:
    for directory in directories:
        for path in filter(Path.is_file, directory.rglob("*")):
            yield path, path.read_bytes() + repr(_decoded(path)).encode()


def _decoded(path: Path) -> object:
    if path.suffix == ".parquet":
        return pq.ParquetFile(path).read().to_pylist()
    if path.suffix == ".avro":
        with path.open("rb") as file:
            return list(fastavro.reader(file))
    if ".log" in path.suffixes:
        batches = iter(MemoryRecords(path.read_bytes()).next_batch, None)
        data = (batch for batch in batches if not batch.is_control_batch)
        return [(each.key, each.value, each.headers) for batch in data for each in batch]
    return None
