"""Finds the mirrored records that `produce --registry` would change without an error."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

from raftlog.clients.records.formats.values import parsed
from raftlog.clients.records.text.record_types import Record

from .codec import Codec, Part, Unconvertible
from .conversion import subject_of

KEPT_MAX: Final = 100  # The size of the caches for topics and for sets of fields.


class RoundTripChecks:
    """Finds a part that is encoded already, or that would become another Protobuf message."""

    def __init__(self, codec: Codec, versions: Callable[[str, Part], Sequence[Any]]) -> None:
        """`versions` returns the Protobuf schema of the mirror, and then those of an original."""
        self._codec = codec
        self._versions = lru_cache(KEPT_MAX)(versions)
        self._other_message = lru_cache(KEPT_MAX)(self._find_other_message)

    def __call__(self, record: Record, part: Part) -> str | None:
        """Return the end of the sentence "The value …", or None if it may be encoded.

        Raises ClientError.
        """
        if not record.source:
            return None
        data: bytes = getattr(record, part)
        if data.startswith((b"\0", b"\1")):
            with suppress(Unconvertible):
                self._codec.decode(data, part, (), subject_of(record.source, part))
                return (
                    "is encoded already; give --registry to both consume and produce, or to neither"
                )
        if len(self._versions(record.source, part)) > 1:
            with suppress(ValueError):
                if isinstance(value := parsed(data), dict):
                    return self._other_message(record.source, part, tuple(value))
        return None

    def _find_other_message(self, original: str, part: Part, fields: tuple[str, ...]) -> str | None:
        """Return a problem if these fields mean another message in a schema of the original.

        JSON identifies its message only by its fields, and they may have moved between versions.
        """
        value = dict.fromkeys(fields)
        newest, *older = self._versions(original, part)
        name = newest.message_of(value)
        other = None
        for schema in older:
            found = schema.message_of(value)
            if found not in (None, name) and newest.has_message(found):
                other = found
                break
        if name is None or other is None:
            return None
        return (
            f"would be the message {name}, but is {other} in a schema of {original}; "
            'copy without --registry, or name the message with "@type"'
        )
