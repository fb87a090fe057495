"""Which records of a page differ from the others: a number that is a text here, or a field that is
missing.

Consumers often fail at these.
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
    """What is unusual, by partition and offset: `total is a text, not a number`.

    Only whole JSON objects count.
    """
    documents = {
        (record.partition, record.offset): document
        for record in records
        if (document := object_of(record.value)) is not None
    }
    if len(documents) < RECORDS_MIN:
        return {}
    kinds = {place: dict(kinds_in(document)) for place, document in documents.items()}
    usual: dict[str, str] = {}
    for (path, kind), count in Counter(
        item for each in kinds.values() for item in each.items()
    ).items():
        if count >= USUAL_SHARE * len(documents):
            usual[path] = kind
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
    """The kind of each field, with those of the objects in it: `customer.id`."""
    for name, value in document.items():
        path = f"{before}{name}"
        yield path, NAMES[type(value)]
        if isinstance(value, dict) and depth < DEPTH_MAX:
            yield from kinds_in(value, f"{path}.", depth + 1)


def differences(found: dict[str, str], usual: dict[str, str]) -> Iterator[str]:
    """What differs, without the fields in an object that is itself not there."""
    for path, kind in usual.items():
        parent = path.rpartition(".")[0]
        if parent in usual and found.get(parent) != usual[parent]:
            continue
        if path not in found:
            yield f"no {path}"
        elif found[path] != kind:
            yield f"{path} is {found[path]}, not {kind}"
