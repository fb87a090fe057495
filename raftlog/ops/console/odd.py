"""Finds the records of a page whose fields differ from those of the others.

A field may be missing, or have another type. Consumers often fail at such records.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec

from raftlog.clients.records.text.record_types import Consumed

from .fields import object_of
from .markup import cut

RECORDS_MIN: Final = 10  # With fewer, it is not clear which types are usual.
USUAL_SHARE: Final = 0.9
DEPTH_MAX: Final = 8
NOTES_MAX: Final = 2
NAMES: Final = {
    str: "a text",
    bool: "true or false",
    int: "a number",
    msgspec.Raw: "a number",
    list: "a list",
    dict: "an object",
    type(None): "null",
}


def odd_records(records: Sequence[Consumed]) -> dict[tuple[int, int], str]:
    """Return a note for each unusual record, by partition and offset.

    An example is `total is a text, not a number`. Only complete JSON objects are compared.
    """
    kinds = {}
    for record in records:
        with suppress(ValueError, RecursionError):  # It was shortened, or it is no JSON object.
            document = object_of(record.value or b"")
            kinds[record.partition, record.offset] = dict(kinds_in(document))
    if len(kinds) < RECORDS_MIN:
        return {}
    counts = Counter(item for each in kinds.values() for item in each.items())
    usual = {
        path: kind for (path, kind), count in counts.items() if count >= USUAL_SHARE * len(kinds)
    }
    notes = {place: list(differences(found, usual)) for place, found in kinds.items()}
    return {place: cut(", ".join(each[:NOTES_MAX])) for place, each in notes.items() if each}


def kinds_in(
    document: dict[str, Any], before: str = "", depth: int = 1
) -> Iterator[tuple[str, str]]:
    """Yield the path and the type of each field, including nested ones such as `customer.id`."""
    for name, value in document.items():
        path = f"{before}{name}"
        yield path, NAMES[type(value)]
        if isinstance(value, dict) and depth < DEPTH_MAX:
            yield from kinds_in(value, f"{path}.", depth + 1)


def differences(found: dict[str, str], usual: dict[str, str]) -> Iterator[str]:
    """Describe the fields that differ from the usual ones. Skip those of a missing object."""
    for path, kind in usual.items():
        parent = path.rpartition(".")[0]
        if parent in usual and found.get(parent) != usual[parent]:
            continue
        if path not in found:
            yield f"no {path}"
        elif found[path] != kind:
            yield f"{path} is {found[path]}, not {kind}"
