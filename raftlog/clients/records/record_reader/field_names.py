"""Notices a condition for a field that no record has, which is probably misspelt."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, Final

from raftlog.base.text.display import counted
from raftlog.base.text.names import nearest
from raftlog.clients.records.text.field_paths import MISSING, field_of

# Nested names are collected from this many first documents, and then from one in this many.
SAMPLE: Final = 100
NAMES_MAX: Final = 1000
NAMES_SHOWN_MAX: Final = 10
DEPTH_MAX: Final = 8
LIKENESS_MIN: Final = 0.6  # Low enough for two swapped letters in a name of three.


class FieldNames:
    """Compares the paths of conditions with the fields of records, until each has been seen."""

    def __init__(self) -> None:
        self.unseen: list[str] = []
        self.record_count = 0  # The records that were compared.
        self._known: dict[str, None] = {}

    def expect(self, paths: Iterable[str]) -> None:
        self.unseen = list(dict.fromkeys(paths))

    def compare(self, documents: Sequence[Any]) -> None:
        """Look at one record, given as its JSON documents. It has none if it is not JSON."""
        for document in documents:
            self.unseen = [path for path in self.unseen if field_of(document, path) is MISSING]
            room = NAMES_MAX - len(self._known)
            is_new = isinstance(document, dict) and not document.keys() <= self._known.keys()
            if room and (is_new or self.record_count < SAMPLE or not self.record_count % SAMPLE):
                self._known |= dict.fromkeys(islice(_paths_in(document, DEPTH_MAX), room))
        self.record_count += 1

    def problem(self, *, without_json: str) -> str | None:
        """Return which field no record had, or None if all were seen or no record was read.

        `without_json` is the advice if no record had any field.
        """
        if not self.unseen or not self.record_count:
            return None
        path = self.unseen[0]
        problem = f"no field {path!r} in the {counted(self.record_count, 'record')} read"
        if not self._known:
            return f"{problem}: the values are not JSON with fields. {without_json}"
        if similar := self._nearest(path):
            return f"{problem}; did you mean {similar!r}?"
        shown = ", ".join(name[:100] for name in islice(self._known, NAMES_SHOWN_MAX))
        more = ", …" if len(self._known) > NAMES_SHOWN_MAX else ""
        return f"{problem}; the fields are {shown}{more}"

    def _nearest(self, path: str) -> str | None:
        names = {_normalized(name): name for name in self._known}
        wanted = _normalized(path)
        if wanted in names:
            return names[wanted]
        # The field may be nested more deeply.
        found = next((name for name in names if name.endswith(f".{wanted}")), None)
        found = found or nearest(wanted, names, likeness_min=LIKENESS_MIN)
        return None if found is None else names[found]


def _normalized(name: str) -> str:
    """Return the form in which `nearest` compares names."""
    return name.lower().replace("_", ".").replace("-", ".")


def _paths_in(document: Any, depth: int) -> Iterator[str]:
    """Yield the paths of the fields. The first item of a list stands for all."""
    fields: Iterable[tuple[Any, Any]] = ()
    if isinstance(document, dict):
        fields = document.items()
    elif isinstance(document, list):
        fields = enumerate(document[:1])
    for name, value in fields:
        yield str(name)
        if depth and isinstance(value, dict | list):
            yield from (f"{name}.{path}" for path in _paths_in(value, depth - 1))
