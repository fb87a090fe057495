"""Groups values by a key. Unlike with `itertools.groupby`, the input need not be sorted."""

from collections.abc import Iterable


def grouped[Key, Value](pairs: Iterable[tuple[Key, Value]]) -> dict[Key, list[Value]]:
    """Return the values of each key, in their order.

    For TopicPartitions, these are the partition numbers by topic, the form that most requests need.
    """
    groups: dict[Key, list[Value]] = {}
    for key, value in pairs:
        groups.setdefault(key, []).append(value)
    return groups
