"""PURE. Keeps a restored schema registry from giving out a schema id twice.

The last ids may be missing from the archive while clients still use them.

A registry continues after the highest id that `_schemas` has. So each context gets a schema with a
much higher id. It is soft-deleted: no list of subjects shows it, and unlike a tombstone it survives
compaction.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from raftlog.base.errors import MessageTooLarge
from raftlog.base.protocol.batches import Record, encode_batch, iterate_batches, iterate_records
from raftlog.base.protocol.lost_schemas import SKIPPED_IDS
from raftlog.clients.registry.contexts import context_of, qualified, unqualified
from raftlog.clients.registry.records import (
    NUMBER_MAX,
    SCHEMA,
    Key,
    StoredSchema,
    encode_key,
    encode_value,
)
from raftlog.clients.registry.state import State

GAP_SUBJECT: Final = "_raftlog-restore"
UNPACKED_BYTES_MAX: Final = 32 * 1024 * 1024  # A registry leaves out larger batches, too.


class RestoredSchemas(NamedTuple):
    """The counts leave out what is deleted. `gap` is the batch to append to the topic."""

    subject_count: int
    schema_count: int
    gap: bytes


def restore_schemas(batches: Iterable[bytes], *, generations: int, now_ms: int) -> RestoredSchemas:
    """Count the schemas in the backup of `_schemas`, and build the batch that skips ids.

    A gap is skipped for each owner since the backup was written, because a cluster from an earlier
    restore may have run without archiving anything. Raises CorruptMessage.
    """
    state = _replayed(batches)
    subjects = [subject for subject in state.subjects() if unqualified(subject) != GAP_SUBJECT]
    ids = {
        (context_of(subject), version.id)
        for subject in subjects
        for version in state.versions(subject)
    }

    records = []
    for context in sorted(state.contexts):
        subject = qualified(context, GAP_SUBJECT)
        last_id = min(state.next_id(context) - 1 + generations * SKIPPED_IDS, NUMBER_MAX - 1)
        version = max((one.version for one in state.versions(subject, deleted=True)), default=0) + 1
        schema = StoredSchema(
            subject,
            version,
            last_id,
            schema=f'{{"type":"fixed","name":"SkippedUpTo{last_id}","size":1}}',
            deleted=True,
        )
        records.append(
            Record(0, now_ms, encode_key(Key(SCHEMA, subject, version)), encode_value(schema))
        )
    return RestoredSchemas(len(subjects), len(ids), encode_batch(records))


def _replayed(batches: Iterable[bytes]) -> State:
    """Return the state of a registry after these batches. Skip what a registry would skip."""
    state = State()
    for part in batches:
        for header, batch in iterate_batches(part):
            if header.is_control:
                continue
            with suppress(MessageTooLarge):
                for record in iterate_records(batch, size_bytes_max=UNPACKED_BYTES_MAX):
                    with suppress(ValueError, RecursionError):
                        state.replay(record.key or b"", record.value)
    return state
