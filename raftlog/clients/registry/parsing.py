"""Parses schemas in threads, resolves their references, and caches the results.

The threads keep the event loop free for other requests. The caches have a memory limit.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from operator import itemgetter
from typing import Any, Final, NamedTuple

from cachetools import LRUCache

from raftlog.clients.registry import errors
from raftlog.clients.registry.errors import RegistryError
from raftlog.clients.registry.formats import FOLDED, KINDS, ParsedSchema, parse
from raftlog.clients.registry.formats.limits import TooLarge
from raftlog.clients.registry.records import Reference, StoredSchema
from raftlog.clients.registry.state import LATEST, State, referred

PARSED_BYTES_MAX: Final = 64 * 1024 * 1024
PARSED_BYTES_PER_CHAR: Final = 30
PARSED_BYTES_MIN: Final = 4096
DIGESTS_BYTES_MAX: Final = 16 * 1024 * 1024
DIGEST_BYTES: Final = 256  # Includes the key and the overhead of the cache.
REFERENCES_MAX: Final = 1000  # Per schema, including indirect references.
REFERENCES_DEPTH_MAX: Final = 100
THREADS_MAX: Final = 4
SMALL_CHARS_MAX: Final = 100_000  # Larger schemas are parsed one at a time.
MAP_ENTRY: Final = "map_entry"  # The option of a Protobuf message that is the entry of a map.


_log = logging.getLogger(__name__)


class Cache[Result]:
    """A thread-safe LRU cache with a limit in bytes."""

    def __init__(self, size_bytes_max: int) -> None:
        self._entries: LRUCache[bytes, tuple[Result, int]] = LRUCache(
            size_bytes_max, getsizeof=itemgetter(1)
        )
        self._lock = threading.Lock()

    @property
    def size_bytes(self) -> int:
        return int(self._entries.currsize)

    def get(
        self, key: bytes, make: Callable[[], Result], size_of: Callable[[Result], int]
    ) -> Result:
        """Return the cached value, or call `make` and cache its result."""
        with self._lock, suppress(KeyError):
            found, _ = self._entries[key]
            return found
        # `make` is slow, so it runs without the lock. Two threads may compute the same value.
        made = make()
        size_bytes = size_of(made)
        with self._lock:
            if size_bytes <= self._entries.maxsize:
                self._entries.setdefault(key, (made, size_bytes))
        return made


class Source(NamedTuple):
    """Everything that is needed to parse a schema. `key` is a digest of it."""

    kind: str
    text: str
    references: dict[str, str]
    key: bytes
    # The results by `is_new`. They let a request keep its schema even if the cache has no room.
    parsed: dict[bool, ParsedSchema]

    @property
    def size_chars(self) -> int:
        return len(self.text) + sum(map(len, self.references.values()))


class Parser:
    """Parses schemas in a limited number of threads, and caches the results.

    Call the other methods only from a function that was passed to `run`. Such a function reads the
    state while the event loop may change it.
    """

    def __init__(self) -> None:
        self._parsed: Cache[ParsedSchema] = Cache(PARSED_BYTES_MAX)
        self._digests: Cache[bytes] = Cache(DIGESTS_BYTES_MAX)
        self._threads = asyncio.Semaphore(THREADS_MAX)
        self._large = asyncio.Lock()

    async def run[Result](self, work: Callable[[], Result], *, size_chars: int) -> Result:
        """Call a function in a thread.

        `size_chars` estimates the total length of the schemas that it holds in memory at once.
        """
        async with self._large if size_chars > SMALL_CHARS_MAX else nullcontext(), self._threads:
            return await asyncio.to_thread(work)

    def source(self, state: State, schema: StoredSchema) -> Source:
        """Collect a schema and the texts of all its references. Raises RegistryError."""
        if schema.kind not in KINDS:
            raise RegistryError(
                errors.INVALID_SCHEMA,
                f"Invalid schema type {schema.kind}; known are {', '.join(KINDS)}",
            )
        needed = needed_by(state, schema.subject, schema.needs)
        guids = [(name, state.guid(one).int) for name, one in needed.items()]
        digest = hashlib.sha256(repr((schema.kind, guids)).encode())
        digest.update(schema.schema.encode())
        return Source(
            schema.kind,
            schema.schema,
            {name: one.schema for name, one in needed.items()},
            digest.digest(),
            {},
        )

    def parse(self, source: Source, *, is_new: bool = False) -> ParsedSchema:
        """Return the parsed schema, from the cache if possible. Raises RegistryError."""
        work = partial(
            guarded,
            f"Invalid schema of type {source.kind}, details",
            parse,
            source.kind,
            source.text,
            source.references,
            is_new=is_new,
        )
        if is_new not in source.parsed:
            size_bytes = PARSED_BYTES_MIN + source.size_chars * PARSED_BYTES_PER_CHAR
            source.parsed[is_new] = self._parsed.get(
                source.key + bytes([is_new]), work, lambda parsed: size_bytes + parsed.extra_bytes
            )
        return source.parsed[is_new]

    def folded(self, source: Source) -> Source:
        """Return a Protobuf schema with all maps as `map<…>`, before the nested messages.

        Raises RegistryError.
        """
        parsed = self.parse(source)
        if MAP_ENTRY not in parsed.text and "map<" not in parsed.text:
            return source
        return source._replace(
            text=guarded("The schema can't be normalized", parsed.formatted, FOLDED),
            key=source.key + FOLDED.encode(),
            parsed={},
        )

    def text(self, source: Source, *, normalize: bool, is_new: bool = False) -> str:
        """Return the text to store. Raises RegistryError."""
        parsed = self.parse(source, is_new=is_new)
        text = (
            guarded("The schema can't be normalized", parsed.normalized)
            if normalize
            else parsed.text
        )
        guarded("The schema is not valid Unicode", text.encode)
        return text

    def digest(self, source: Source, *, normalize: bool) -> bytes:
        """Return a digest that is equal for all layouts of the same schema.

        Digests have their own cache, so they outlive the parsed schemas. Raises RegistryError.
        """

        def make() -> bytes:
            if normalize:
                return hashlib.sha256(self.text(source, normalize=True).encode()).digest()
            return guarded("The schema can't be compared", self.parse(source).fingerprint)

        return self._digests.get(source.key + bytes([normalize]), make, lambda _: DIGEST_BYTES)


def guarded[Result](
    what: str, work: Callable[..., Result], *arguments: Any, **options: Any
) -> Result:
    """Call a function of a schema format, and turn any exception into a RegistryError.

    The message of the error begins with `what`.
    """
    try:
        return work(*arguments, **options)
    except RegistryError:
        raise
    except Exception as error:
        if not isinstance(error, ValueError):
            _log.warning("%s: unexpected %s: %.200s", what, type(error).__name__, error)
        raise RegistryError(
            errors.SCHEMA_TOO_LARGE if isinstance(error, TooLarge) else errors.INVALID_SCHEMA,
            f"{what}: {error}",
        ) from None


def needed_by(
    state: State, subject: str, references: Sequence[Reference]
) -> dict[str, StoredSchema]:
    """Return the direct and indirect references of a schema, by their names.

    Each schema comes after those that it refers to. If references give one name to several schemas,
    the first is used, as in Confluent's registry. Raises RegistryError.
    """
    found: dict[str, StoredSchema] = {}
    # The longest chain of references that begins at a name. Each name is visited once.
    depths: dict[str, int] = {}

    def visit(subject: str, references: Iterable[Reference], depth: int) -> int:
        longest = 0
        for reference in references:
            if reference.name not in depths and depth < REFERENCES_DEPTH_MAX:
                needed = referred_schema(state, subject, reference)
                # Mark the name before the recursion, so that a cycle of references ends.
                depths[reference.name] = 0
                depths[reference.name] = visit(needed.subject, needed.needs, depth + 1)
                found[reference.name] = needed
            longest = max(longest, depths.get(reference.name, 0) + 1)
            if depth + longest > REFERENCES_DEPTH_MAX:
                raise RegistryError(
                    errors.INVALID_SCHEMA,
                    f"The references are nested more than {REFERENCES_DEPTH_MAX} deep",
                )
            if len(depths) > REFERENCES_MAX:
                raise RegistryError(
                    errors.INVALID_SCHEMA,
                    f"The schema needs more than {REFERENCES_MAX} other schemas",
                )
        return longest

    visit(subject, references, 0)
    return found


def referred_schema(state: State, subject: str, reference: Reference) -> StoredSchema:
    """Return the schema that a reference in `subject` points to. Raises RegistryError."""
    name, version = referred(subject, reference)
    found = state.latest(name) if version == LATEST else state.version(name, version)
    if found is None:
        message = (
            "Invalid schema, details: no schema reference found for subject "
            f"{reference.subject!r} and version {reference.version}"
        )
        raise RegistryError(errors.INVALID_SCHEMA, message)
    return found
