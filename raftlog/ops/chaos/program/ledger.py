"""PURE: finds the lost, repeated and reordered records of a program.

The program and the cluster together count as one partition. An expected record is a send to it, and
the results are its final read. So the checker of histories decides.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from ..checking.histories import Operation, check

RESULTS: Final = "results"
LOST: Final = "lost"
REPEATED: Final = "repeated"
REORDERED: Final = "reordered"
KINDS: Final = {"lost_write": LOST, "duplicate": REPEATED, "misordered": REORDERED}


class Expected(NamedTuple):
    """A record of the program's input, or one whose id it has printed."""

    id: str
    at_s: float  # When it was acknowledged or printed.
    partition: int = 0
    offset: int | None = None  # A printed record has none.
    example: int = 0
    value: str = ""


class Arrival(NamedTuple):
    id: str | None  # None if the record has no id.
    at_s: float | None = None
    partition: int = 0


class Finding(NamedTuple):
    kind: str
    record: Expected
    arrival: Arrival | None = None  # The one that was repeated, or that came too late.
    passed_s: float = math.inf  # When a later record of its partition has first arrived.


def findings_in(expected: Sequence[Expected], arrivals: Sequence[Arrival]) -> list[Finding]:
    """Return what is wrong, in the order of the expected records.

    An id that is expected twice must arrive twice. Only records that share both their partitions
    must keep their order. Arrivals with other ids are ignored.
    """
    counts = Counter[str | None](each.id for each in expected)
    known = [each for each in arrivals if each.id in counts]
    values = [
        f"{id_}#{min(copy, counts[id_])}" for id_, copy in _numbered(each.id for each in known)
    ]
    first_offsets = {value: offset for offset, value in reversed(list(enumerate(values)))}

    sends: list[Operation] = []
    for record, (id_, copy) in zip(expected, _numbered(each.id for each in expected), strict=True):
        value = f"{id_}#{copy}"
        offset = first_offsets.get(value, -1)
        route = f"{record.partition} to {known[offset].partition if offset >= 0 else None}"
        fields = {"partition": RESULTS, "value": value, "offset": offset, "idempotent": True}
        # The copies of one record may overtake each other.
        sends.append(
            Operation(len(sends), "send", route, 0, "ok", 0, fields | {"ordered": copy == 1})
        )
    records = [(RESULTS, offset, value) for offset, value in enumerate(values)]
    final = Operation(
        len(sends), "final_read", "run", 1, "ok", 1, {"partition": RESULTS, "records": records}
    )

    repeats = defaultdict(list)
    for offset, value in enumerate(values):
        if offset != first_offsets[value]:
            repeats[value].append(known[offset])
    times_s = [known[at].at_s if (at := send.fields["offset"]) >= 0 else None for send in sends]
    passed_s = _passed_times_s(expected, times_s)
    found = []
    for anomaly in check([*sends, final]).anomalies:
        if kind := KINDS.get(anomaly.kind):
            send = anomaly.proof[0]
            arrival = None if kind == LOST else known[send.fields["offset"]]
            if kind == REPEATED:
                arrival = repeats[send.fields["value"]].pop(0)
            found.append((send.id, Finding(kind, expected[send.id], arrival, passed_s[send.id])))
    return [finding for _, finding in sorted(found, key=lambda pair: pair[0])]


def _passed_times_s(expected: Sequence[Expected], times_s: Sequence[float | None]) -> list[float]:
    """Return for each record the earliest of the arrival times after it in its partition."""
    earliest_s: dict[int, float] = defaultdict(lambda: math.inf)
    passed_s = []
    for record, at_s in zip(reversed(expected), reversed(times_s), strict=True):
        passed_s.append(earliest_s[record.partition])
        if at_s is not None:
            earliest_s[record.partition] = min(at_s, passed_s[-1])
    return passed_s[::-1]


def missing_in(expected: Sequence[Expected], arrivals: Sequence[Arrival]) -> list[Expected]:
    """Return the records that have not arrived. An id that is expected twice must arrive twice."""
    counts = Counter(each.id for each in arrivals)
    copies = _numbered(each.id for each in expected)
    return [each for each, (id_, copy) in zip(expected, copies, strict=True) if copy > counts[id_]]


def reused_ids(printed: Sequence[Expected]) -> list[str]:
    """Return the ids that a producer has printed more than once."""
    return [id_ for id_, count in Counter(each.id for each in printed).items() if count > 1]


def log_words(
    printed: Sequence[Expected], arrivals: Sequence[Arrival], *, start_count: int
) -> set[str]:
    """Return the printed words that belong to a producer's log, such as "Starting" or "done".

    Such a word never arrives. It is among the first `start_count`, which no fault has met, or it
    lacks a digit although all real ids have one.
    """
    words = {each.id for each in printed}
    real = words.intersection(each.id for each in arrivals)
    found = {each.id for each in printed[:start_count]}
    if all(map(_has_digit, real)):
        found |= {each for each in words if not _has_digit(each)}
    return found - real


def _has_digit(word: str) -> bool:
    return any(map(str.isdigit, word))


def _numbered[T](ids: Iterable[T]) -> Iterator[tuple[T, int]]:
    """Yield each id with the number of times that it has occurred so far."""
    counts: Counter[T] = Counter()
    for each in ids:
        counts[each] += 1
        yield each, counts[each]


def copies_by_example(
    records: Sequence[Expected], arrivals: Sequence[Arrival]
) -> dict[int, set[int]]:
    """Return how often the records of each example have arrived. A filter drops them all."""
    counts = Counter(each.id for each in arrivals)
    copies = defaultdict(set)
    for record in records:
        copies[record.example].add(counts[record.id])
    return dict(copies)
