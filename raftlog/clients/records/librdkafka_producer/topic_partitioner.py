"""Finds the partitioner that has placed a topic's recent keys, so that a writer splits no key."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Final, NamedTuple

from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.text.record_types import ANY_PARTITION, Record

from .partitioners import BY_CLIENT, DEFAULT, SPLIT_KEY_ADVICE, partition_of
from .recent_records import Recent

USUAL: Final = BY_CLIENT[DEFAULT]
NAMES: Final = {USUAL: DEFAULT, BY_CLIENT["java"]: "java", "fnv1a_random": "fnv1a_random"}
KEYS_COMPARED_MIN: Final = 10  # Fewer keys may agree with a partitioner by chance.
KEY_BYTES_MAX: Final = 4096  # Hashing longer keys would delay the first record.
STRAY_SHARE_MAX: Final = 0.1  # A few keys that were placed by hand do not stop a writer.
ALL_CODES: Final = 2**32  # With this many partitions, the partition of a key is its hash code.


class WouldSplitKey(ClientError):
    """A key would get another partition than its earlier records. Trying again does not help."""

    position = 0  # The index of the first refused record in the checked records.


class TopicPartitioner(NamedTuple):
    """The partitioner for a topic, by librdkafka's name, and the keys that it would split."""

    name: str = USUAL
    has_keys: bool = False  # False if the topic has shown no key, so that the name is the default.
    refusal: str = ""  # Why keys may be split, and how to continue.
    # The keys that are refused. None stands for all keys.
    refused_keys: frozenset[bytes] | None = frozenset()

    def check(self, records: Iterable[Record]) -> None:
        """Raise WouldSplitKey if the partitioner would split the key of one of these records."""
        keys = self.refused_keys
        for position, record in enumerate(records):
            if is_placed_by_key(record) and (keys is None or record.key in keys):
                error = WouldSplitKey(self.refusal)
                error.position = position
                raise error


class _Place(NamedTuple):
    code: int  # The hash code of a key.
    partition: int
    key: bytes


def is_placed_by_key(record: Record) -> bool:
    return record.key is not None and record.partition == ANY_PARTITION


def partitioner_of(
    topic: str, recent: Recent, partition_count: int, *, is_compacted: bool = False
) -> TopicPartitioner:
    """Return the partitioner that explains the partitions of the keys. The default wins a tie.

    If none does, a compacted topic refuses all keys, because any old value would stay for ever.
    Another topic refuses the recent keys that would leave their only partition, unless partitions
    were added: keys are then meant to move.
    """
    keys = _keys_in(recent)
    if not keys:
        return TopicPartitioner()
    has_many = len(keys) >= KEYS_COMPARED_MIN
    # Sarama's hash is rare, so a few keys that agree with it are likelier to be a coincidence.
    candidates = list(NAMES if has_many else BY_CLIENT.values())
    candidates.sort(key=lambda name: name != USUAL)
    strays = {name: _strays(keys, name, partition_count) for name in candidates}
    best = min(candidates, key=lambda name: len(strays[name]))
    stray_share = len(strays[best]) / len(keys)
    if stray_share <= STRAY_SHARE_MAX:
        return TopicPartitioner(best, has_keys=True)

    earlier = (name for name in candidates if _fits_fewer(strays[name], partition_count))
    if name := next(earlier, ""):
        if not is_compacted:
            return TopicPartitioner(name, has_keys=True)
        problem = "its recent keys were written before partitions were added"
    else:
        # A hash explains one key in `partition_count` by chance. Demand half of the others.
        name = best if stray_share < (1 - 1 / partition_count) / 2 else USUAL
        problem = "no single partitioner explains the partitions of its recent keys"
    if not has_many:
        return TopicPartitioner(name, has_keys=True)
    refusal = (
        f"{topic}: {problem}, so a key would get another partition than its earlier records. "
        f"To write anyway, name your producers' partitioner, such as --partitioner {NAMES[name]}, "
        "or `partitioner` in Python or in the client properties"
    )
    if is_compacted:
        refusal += f". Compaction then keeps the old values too. {SPLIT_KEY_ADVICE}"
        return TopicPartitioner(name, has_keys=True, refusal=refusal, refused_keys=None)
    # A key that is in several partitions, as with a round-robin producer, has no order to lose.
    counts = Counter(key for key, _ in keys)
    moving = frozenset(place.key for place in strays[name] if counts[place.key] == 1)
    return TopicPartitioner(
        name, has_keys=True, refusal=refusal if moving else "", refused_keys=moving
    )


def _keys_in(recent: Recent) -> set[tuple[bytes, int]]:
    """Return keys with their partitions. Deleted ones count only if there are no others.

    The repair of split keys leaves its tombstones in the wrong partitions.
    """
    is_deleted = {
        (record.key, partition): record.value is None
        for partition, records in recent.items()
        for record in sorted(records, key=lambda each: each.offset)
        if record.key and len(record.key) <= KEY_BYTES_MAX
    }
    return {place for place in is_deleted if not is_deleted[place]} or set(is_deleted)


def _strays(
    keys: Iterable[tuple[bytes, int]], partitioner: str, partition_count: int
) -> list[_Place]:
    """Return the keys that the partitioner would send to another partition."""
    places = (_Place(partition_of(key, ALL_CODES, partitioner) or 0, at, key) for key, at in keys)
    return [place for place in places if place.code % partition_count != place.partition]


def _fits_fewer(places: list[_Place], partition_count: int) -> bool:
    """True if these keys are where they belong in a topic with fewer partitions."""
    count_min = 1 + max(place.partition for place in places)
    return any(
        all(place.code % count == place.partition for place in places)
        for count in range(count_min, partition_count)
    )
