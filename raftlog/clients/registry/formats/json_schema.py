"""PURE. JSON schemas.

The canonical text is the schema in one line. The URLs in a schema are never fetched.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from typing import Any, Final

import msgspec

from raftlog.base.text import exact_json
from raftlog.clients.registry.formats import ParsedSchema
from raftlog.clients.registry.formats.json_changes import problems
from raftlog.clients.registry.formats.json_documents import load
from raftlog.clients.registry.formats.json_values import Indexes, Problem, Validator
from raftlog.clients.registry.formats.limits import (
    JsonReader,
    Work,
    checked_size,
    refusing_deep_nesting,
)

STEPS_PER_VALUE: Final = 10  # Per value in a record. Each character of a string adds one.
META_SCHEMA_BYTES: Final = 50_000


class JsonSchema:
    """A parsed JSON schema. `root.schema` is its JSON."""

    @refusing_deep_nesting()
    def __init__(self, text: str, references: Mapping[str, str], *, is_new: bool = True) -> None:
        """Raises ValueError. Keywords and references are checked only if the schema `is_new`."""
        self._size_bytes = checked_size(text, references)
        reader = JsonReader(is_new=is_new)
        self.root = load(
            reader.read(text),
            {name: reader.read(needed) for name, needed in references.items()},
            is_strict=is_new,
        )
        self.text = msgspec.json.encode(exact_json.loads(text)).decode()
        self.extra_bytes = self.root.meta_schemas * META_SCHEMA_BYTES
        self._indexes = Indexes()

    @refusing_deep_nesting()
    def normalized(self) -> str:
        return msgspec.json.format(exact_json.canonical(self.text), indent=-1).decode()

    def fingerprint(self) -> bytes:
        return hashlib.sha256(self.text.encode()).digest()

    @refusing_deep_nesting()
    def problems_reading(self, older: ParsedSchema) -> list[str]:
        assert isinstance(older, JsonSchema)
        return problems(
            older.root.schema,
            self.root.schema,
            Work("the comparison", self._size_bytes + older._size_bytes),
        )

    def formatted(self, name: str) -> str:
        return self.text

    def problem_of(self, value: Any) -> str | None:
        """Return the first validation error of a decoded JSON value with its path, or None.

        Raises ValueError if a limit is exceeded.
        """
        return next(map(str, self._problems(value)), None)

    def places_of_problems(self, value: Any) -> set[tuple[str | int, ...]]:
        """Return the path (names and indexes) of each invalid part of a value.

        Raises ValueError.
        """
        return {tuple(problem.path) for problem in self._problems(value)}

    def problems_by_field(self, value: Any) -> dict[str | None, str]:
        """Return the first validation error of each property of an object.

        The key None has the first error of the object itself. Raises ValueError.
        """
        found: dict[str | None, str] = {}
        for problem in self._problems(value):
            name = str(problem.path[0]) if problem.path else None
            found.setdefault(name, str(problem) if len(problem.path) > 1 else problem.reason)
        return found

    def _problems(self, value: Any) -> Iterator[Problem]:
        # A larger value gets a larger budget.
        steps = 0
        level = [value]
        while level:
            steps += len(level) * STEPS_PER_VALUE
            steps += sum(len(one) for one in level if isinstance(one, str))
            level = [
                inner
                for one in level
                if isinstance(one, (dict, list))
                for inner in (one.values() if isinstance(one, dict) else one)
            ]

        work = Work("checking the value", self._size_bytes, more_steps=steps)
        try:
            yield from Validator(self.root.draft, work, self._indexes).problems(
                self.root.schema, value
            )
        except RecursionError:
            raise ValueError(
                "the value is nested too deeply, or the schema refers to itself without an end"
            ) from None
