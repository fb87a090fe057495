"""Keeps a mirror without `--schemas` from copying records that the target would misread.

A record passes if its schema id means the same schema in both registries. An id that the target
lacks does not pass, even if it has no registry yet, because it may give the id to another schema
later. Records are unpacked only if the registries differ.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing
from typing import TYPE_CHECKING, Final

from raftlog.base.errors import RaftlogError
from raftlog.base.extras import needed_for
from raftlog.base.grouping import grouped
from raftlog.base.ids import SCHEMAS_TOPIC, TopicName
from raftlog.base.protocol.partial_batches import content_of
from raftlog.clients.connection.errors import ClientError, Unreachable
from raftlog.clients.connection.session import Session
from raftlog.clients.records.batch_fetcher.unpacking import BATCH_BYTES_MAX, Packed, unreadable
from raftlog.clients.records.formats.problems import BeyondLimit, Mismatch
from raftlog.clients.records.schemas.codec import (
    Format,
    Frame,
    Part,
    Schema,
    format_of,
    frame_of,
    prefix_of,
)
from raftlog.clients.records.schemas.registry_access import PREFIX
from raftlog.clients.records.text.record_types import Consumed
from raftlog.clients.registry.contexts import DEFAULT_CONTEXT, context_of, unqualified
from raftlog.clients.registry.records import StoredSchema
from raftlog.clients.registry.state import referred
from raftlog.pipelines.jobs.runtime.work import Obstacle

from .options import MirrorOptions
from .schema_plan import context_for
from .source import asking
from .target import Chunk
from .topic_registry import TopicRegistry

if TYPE_CHECKING:
    from .registries import ServerRegistry

TARGET_S: Final = 5.0  # The ids of the target keep their meaning, so it is read only this often.
PARTS: Final[tuple[Part, ...]] = ("key", "value")


class Ids:
    """What the ids of one registry mean."""

    def __init__(self, versions: Iterable[StoredSchema] = ()) -> None:
        self._by_place = {(each.subject, each.version): each for each in versions}
        self.by_id = grouped((each.id, each) for each in self._by_place.values())

    def meaning(
        self, schema_id: int, subject: str, context: str = DEFAULT_CONTEXT
    ) -> StoredSchema | None:
        """Return the schema that a reader of `subject` gets. Each context has its own ids."""
        found = self.by_id.get(schema_id, [])
        own = [each for each in found if unqualified(each.subject) == subject]
        for candidates, wanted in (
            (own, DEFAULT_CONTEXT),
            (own, None),
            (found, context),
            (found, DEFAULT_CONTEXT),
        ):
            for each in candidates:
                if wanted in (None, context_of(each.subject)):
                    return each
        return None

    def references(self, schema: StoredSchema) -> dict[str, StoredSchema]:
        """Return all schemas that one needs, by name. Each comes after those that it needs."""
        found: dict[str, StoredSchema] = {}
        seen = set()

        def add(user: StoredSchema) -> None:
            for each in user.needs:
                place = referred(user.subject, each)
                if (each.name, place) not in seen and place in self._by_place:
                    seen.add((each.name, place))
                    add(self._by_place[place])
                    found[each.name] = self._by_place[place]

        add(schema)
        return found

    def whole(self, schema: StoredSchema) -> Schema:
        texts = {name: each.schema for name, each in self.references(schema).items()}
        return Schema(schema.kind, schema.schema, texts)


class _Side:
    """The registry of one cluster. The methods raise ClientError."""

    def __init__(self, session: Session, url: str | None, name: str) -> None:
        self.ids = Ids()
        self._name = name
        self._is_readable: bool | None = None  # None until the cluster was asked.
        self._has_failed = False
        self.registry: ServerRegistry | TopicRegistry
        if url or session.properties.get(f"{PREFIX}url"):
            with needed_for("a schema registry", extra="registry"):
                from .registries import registry_of
            with asking(name):
                self.registry = registry_of(session, url)
        else:
            self.registry = TopicRegistry(session)

    @property
    def exists(self) -> bool:
        return self.registry.exists

    def _may_read(self) -> bool:
        """A cluster with ACLs also refuses a topic that it lacks, so a refusal is no error.

        Each refusal counts as a denial there, so the right is asked for only once. A target is
        not even asked until it lists the topic, because most mirrors have no use for that right.
        Neither is an old source that would create the topic.
        """
        if not isinstance(self.registry, TopicRegistry):
            return True
        is_unknown = self._is_readable is None or (self._is_readable and self._has_failed)
        if is_unknown and (
            (self._name == "source" and not self.registry.is_created_by_name())
            or self.registry.is_listed()
        ):
            self._is_readable = self.registry.may_read()
        return bool(self._is_readable)

    def refresh(self) -> bool:
        """Return True if the ids have changed."""
        had_failed = self._has_failed
        with asking(self._name):
            if not self._may_read():
                return False
            self._has_failed = True  # A refresh that fails may have consumed a change.
            has_changed = self.registry.refresh()
        self._has_failed = False
        if has_changed or had_failed:
            self.ids = Ids(self.registry.versions())
        return has_changed or had_failed


class SchemaIdCheck:
    """Only the copier's thread uses it. Call `close` at the end."""

    def __init__(self, source: Session, target: Session, options: MirrorOptions) -> None:
        self._options = options
        with ExitStack() as stack:
            self._source = _Side(source, options.source_registry, "source")
            stack.enter_context(closing(self._source.registry))
            self._target = _Side(target, options.target_registry, "target")
            stack.enter_context(closing(self._target.registry))
            self.close = stack.pop_all().close
        self._target_read_s = -math.inf
        # These hold until a registry changes.
        self._doubts: dict[TopicName, re.Pattern[bytes] | None] = {}
        self._problems: dict[tuple[TopicName, Part, int], str | None] = {}
        self._formats: dict[tuple[str, int], Format | None] = {}

    def refresh(self) -> None:
        """Read the schemas that the records fetched so far may name. Raises ClientError."""
        if time.monotonic() > self._target_read_s + TARGET_S:
            self._read(self._target)
            self._target_read_s = time.monotonic()
        self._read(self._source)

    def _read(self, side: _Side) -> None:
        if side.refresh():
            self._doubts.clear()
            self._problems.clear()
            self._formats.clear()

    def safe_part(self, chunk: Chunk) -> tuple[Chunk, Obstacle | None]:
        """Return the batches before the first record that would be misread, and the reason.

        Raises ClientError.
        """
        found = self._first_misread(chunk)
        if found is not None:  # The target may have got the schema a moment ago.
            self._read(self._target)
            found = self._first_misread(chunk)
        if found is None:
            return chunk, None
        offset, problem = found
        batches = [each for each in chunk.batches if each[0].end_offset <= offset]
        end_offset = batches[-1][0].end_offset if batches else chunk.start_offset
        return chunk._replace(batches=batches, end_offset=end_offset), Obstacle(problem)

    def _first_misread(self, chunk: Chunk) -> tuple[int, str] | None:
        for record in self._doubtful_records(chunk):
            for part, data in zip(PARTS, (record.key, record.value), strict=True):
                frame = None if data is None else frame_of(data, part, record.headers)
                if frame is not None and (problem := self._problem(record.topic, part, frame)):
                    return record.offset, f"the {part} at offset {record.offset} {problem}"
        return None

    def _doubtful_records(self, chunk: Chunk) -> Iterator[Consumed]:
        topic = chunk.key.topic
        if topic not in self._doubts:
            prefixes = [re.escape(prefix_of(each)) for each in self._doubtful_ids(topic)]
            self._doubts[topic] = re.compile(b"|".join(prefixes)) if prefixes else None
        if (doubt := self._doubts[topic]) is None:
            return
        for header, batch in chunk.batches:
            try:
                content = content_of(header, batch, size_bytes_max=BATCH_BYTES_MAX)
            except RaftlogError as error:
                raise unreadable(chunk.key, header.base_offset, error, "") from None
            if doubt.search(content):
                packed = Packed(content, header, chunk.key, chunk.first_offset, chunk.end_offset)
                yield from packed.records()

    def _doubtful_ids(self, topic: TopicName) -> Iterator[int]:
        for schema_id in self._source.ids.by_id:
            for part in PARTS:
                own, other = self._meanings(topic, part, schema_id)
                if own and (
                    not other or self._source.ids.whole(own) != self._target.ids.whole(other)
                ):
                    yield schema_id
                    break

    def _meanings(
        self, topic: TopicName, part: Part, schema_id: int
    ) -> tuple[StoredSchema | None, StoredSchema | None]:
        name = self._options.target_name(topic)
        context = context_for(topic, target_name=name)
        return (
            self._source.ids.meaning(schema_id, f"{topic}-{part}"),
            self._target.ids.meaning(schema_id, f"{name}-{part}", context),
        )

    def _problem(self, topic: TopicName, part: Part, frame: Frame) -> str | None:
        if not isinstance(frame.schema_id, int):
            return None  # A UUID is computed from its schema, so it can't mean another one.
        own, other = self._meanings(topic, part, frame.schema_id)
        if own is None:
            return None
        key = (topic, part, own.id)
        if key not in self._problems:
            self._problems[key] = self._difference(own, other)
        problem = self._problems[key]
        return problem if problem and self._is_written_with(own, topic, part, frame) else None

    def _difference(self, own: StoredSchema, other: StoredSchema | None) -> str | None:
        start = f"has the schema id {own.id} of {own.subject}, which"
        if other is None:
            if (
                self._options.matches(SCHEMAS_TOPIC)
                and self._options.target_name(SCHEMAS_TOPIC) == SCHEMAS_TOPIC
            ):
                return None  # This mirror copies the registry's own topic.
            if not self._target.exists:
                return (
                    f"{start} a registry on the target may give to another schema: the target has "
                    f"none, or the user may not read its {SCHEMAS_TOPIC}. Add --schemas, and the "
                    "mirror continues at this record. If both clusters share a registry, name it "
                    "with --from-registry and --to-registry"
                )
            return (
                f"{start} the target's registry lacks, and may give to another schema. "
                "Add --schemas, and the mirror continues at this record"
            )
        if self._is_same(own, other):
            return None
        return (
            f"{start} means another schema on the target, in {other.subject}, so consumers would "
            "misread it. Add --schemas, and either --prefix, which gives the source's ids a "
            "context of their own, or --to-registry with an empty registry"
        )

    def _is_same(self, own: StoredSchema, other: StoredSchema) -> bool:
        needed = self._source.ids.references(own)
        present = self._target.ids.references(other)
        pairs = [(own, other), *((needed[name], present[name]) for name in needed.keys() & present)]
        return needed.keys() == present.keys() and all(self._is_same_text(*each) for each in pairs)

    def _is_same_text(self, own: StoredSchema, other: StoredSchema) -> bool:
        """Each registry formats a schema itself, so only the target can compare other texts."""
        if (own.kind, own.schema) == (other.kind, other.schema):
            return True
        try:
            from .schemas import is_same

            return is_same(self._target.registry, own, other)
        except Unreachable:
            raise
        except ClientError, RaftlogError:  # The extra or a right is missing, as for --schemas.
            return False
        finally:
            self._target.registry.rest()

    def _is_written_with(
        self, schema: StoredSchema, topic: TopicName, part: Part, frame: Frame
    ) -> bool:
        """False for other binary data, such as a number, that only begins like a schema id."""
        subjects = [unqualified(each.subject) for each in self._source.ids.by_id[schema.id]]
        if frame.is_in_header or f"{topic}-{part}" in subjects:
            return True
        if part == "key" and all(each.endswith("-value") for each in subjects):
            return False
        key = (schema.subject, schema.version)
        if key not in self._formats:
            try:
                self._formats[key] = format_of(self._source.ids.whole(schema))
            except ValueError, ImportError, ClientError, RaftlogError:
                self._formats[key] = None
        try:
            if (found := self._formats[key]) is not None:
                found.to_json(frame.payload)
        except Mismatch:
            return False
        except BeyondLimit:
            pass
        return True
