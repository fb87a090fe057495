"""How keys choose partitions.

Java's clients and librdkafka use different hashes, so one key gets different partitions.
"""

from __future__ import annotations

import random
import struct
import zlib
from collections.abc import Callable, Mapping
from functools import cache
from typing import Final

from raftlog.clients.connection.errors import InvalidArgument

PROPERTY: Final = "partitioner"  # librdkafka's name in the client properties.
DEFAULT: Final = "librdkafka"
BY_CLIENT: Final = {"java": "murmur2_random", "librdkafka": "consistent_random"}
OF_LIBRDKAFKA: Final = (
    "random",
    "consistent",
    "consistent_random",
    "murmur2",
    "murmur2_random",
    "fnv1a",
    "fnv1a_random",
)
# A tombstone in the old partition alone would be the key's latest record, which a view takes.
SPLIT_KEY_ADVICE: Final = (
    "To send each key's tombstones and then its current value, run the script "
    '"Repair split keys" in `raftlog docs records-reference`'
)

FNV_OFFSET: Final = 0x811C9DC5
FNV_PRIME: Final = 0x01000193
MURMUR_SEED: Final = 0x9747B28C
MURMUR_FACTOR: Final = 0x5BD1E995
WORD: Final = 2**32 - 1


def choose_partitioner(given: str | None, properties: Mapping[str, str]) -> str:
    """Return librdkafka's name for the given partitioner.

    Without one, the client properties decide. Raises InvalidArgument.
    """
    name = properties.get(PROPERTY, DEFAULT) if given is None else given
    if name not in (*BY_CLIENT, *OF_LIBRDKAFKA):
        source = " of the client properties" if given is None else ""
        raise InvalidArgument(
            f"the partitioner{source} must be java, librdkafka, "
            f"or one of {', '.join(OF_LIBRDKAFKA)}, not {name!r}"
        )
    return BY_CLIENT.get(name, name)


def named_partitioner(given: str | None, properties: Mapping[str, str]) -> str | None:
    """Return the partitioner that the user has named, or None if the topic's keys decide."""
    return properties.get(PROPERTY) if given is None else given


def librdkafka_partition(key: bytes, partition_count: int) -> int:
    return zlib.crc32(key) % partition_count


def java_partition(key: bytes, partition_count: int) -> int:
    """Return the partition that Java's clients choose for a key.

    Source: Kafka's `Utils.murmur2` and `BuiltInPartitioner.partitionForKey`.
    """
    whole_bytes = len(key) // 4 * 4
    code = MURMUR_SEED ^ len(key)
    for (word,) in struct.iter_unpack("<I", key[:whole_bytes]):
        mixed = word * MURMUR_FACTOR & WORD
        mixed = (mixed ^ mixed >> 24) * MURMUR_FACTOR & WORD
        code = (code * MURMUR_FACTOR & WORD) ^ mixed
    if rest := key[whole_bytes:]:
        code = (code ^ int.from_bytes(rest, "little")) * MURMUR_FACTOR & WORD
    code = (code ^ code >> 13) * MURMUR_FACTOR & WORD
    return int((code ^ code >> 15) & WORD >> 1) % partition_count


def _fnv1a_partition(key: bytes, partition_count: int) -> int:
    code = FNV_OFFSET
    for byte in key:
        code = (code ^ byte) * FNV_PRIME & WORD
    return min(code, 2**32 - code) % partition_count  # The absolute value of a signed number.


_HASHES: Final = {
    "consistent": librdkafka_partition,
    "murmur2": java_partition,
    "fnv1a": _fnv1a_partition,
}
_rng: Final = random.SystemRandom()  # It leaves the program's own sequence of numbers alone.


@cache
def _hash_of(name: str) -> Callable[[bytes, int], int]:
    """Prefer the much faster functions that newer releases of confluent-kafka have."""
    import confluent_kafka

    return getattr(confluent_kafka, name, _HASHES[name])


def chosen_partition(key: bytes | None, partition_count: int, partitioner: str) -> int | None:
    """Return the partition that one of OF_LIBRDKAFKA chooses, or None if any will do."""
    if partition_count == 1:
        return 0
    if partitioner == "random":
        return _rng.randrange(partition_count)
    name, _, suffix = partitioner.partition("_")
    if suffix and (key is None or (not key and name == "consistent")):
        return None
    return _hash_of(name)(key or b"", partition_count)


def partition_of(key: bytes, partition_count: int, partitioner: str) -> int | None:
    """Return the partition that a partitioner chooses for a key.

    Return None for `random`.
    """
    choose = _HASHES.get(BY_CLIENT.get(partitioner, partitioner).partition("_")[0])
    return None if choose is None else choose(key, partition_count)
