"""Finds the records of a page whose fields differ from those of the others.

A field may be missing, or have another type. Consumers often fail at such records.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, Final

import msgspec

from raftlog.records.text.lines import Consumed

RECORDS_MIN: Final = 10  # With fewer, it is not clear which types are usual.
USUAL_SHARE: Final = 0.9
DEPTH_MAX: Final = 8
NOTES_MAX: Final = 2
NAMES: Final = {
    str: "a text",
    bool: "true or false",
    int: "a number",
    float: "a number",
    list: "a list",
    dict: "an object",
    type(None): "null",
}


def odd_records(records: Sequence[Consumed]) -> dict[tuple[int, int], str]:
    """Return a note for each unusual record, by partition and offset.

    An example is `total is a text, not a number`. Only complete JSON objects are compared.
    """
    documents = {
        (record.partition, record.offset): document
        for record in records
        if (document := object_of(record.value)) is not None
    }
    if len(documents) < RECORDS_MIN:
        return {}
    kinds = {place: dict(kinds_in(document)) for place, document in documents.items()}
    counts = Counter(item for each in kinds.values() for item in each.items())
    usual = {
        path: kind
        for (path, kind), count in counts.items()
        if count >= USUAL_SHARE * len(documents)
    }
    notes = {place: list(differences(found, usual)) for place, found in kinds.items()}
    return {place: ", ".join(each[:NOTES_MAX]) for place, each in notes.items() if each}


def object_of(value: bytes | None) -> dict[str, Any] | None:
    if value is None or value[:1] != b"{":
        return None
    try:
        document = msgspec.json.decode(value)
    except (ValueError, RecursionError):  # It was shortened, or it is no JSON.
        return None
    return document if isinstance(document, dict) else None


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
