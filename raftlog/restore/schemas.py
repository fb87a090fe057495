"""PURE.

Keeps a restored registry from giving out a schema id again. The last ids may be missing from the
archive, and live on in clients.

A registry continues after the highest id that `_schemas` has. So each context gets a schema with a
much higher id. It is soft-deleted: no list of subjects shows it, and unlike a tombstone it survives
compaction.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from raftlog.errors import MessageTooLarge
from raftlog.protocol.batches import Record, encode_batch, iterate_batches, iterate_records
from raftlog.protocol.lost_schemas import SKIPPED_IDS
from raftlog.registry.contexts import context_of, qualified, unqualified
from raftlog.registry.records import NUMBER_MAX, SCHEMA, Key, StoredSchema, encode_key, encode_value
from raftlog.registry.state import State

GAP_SUBJECT: Final = "_raftlog-restore"
UNPACKED_BYTES_MAX: Final = 32 * 1024 * 1024  # A registry leaves out larger batches, too.


class RestoredSchemas(NamedTuple):
    """The counts leave out what is deleted. `gap` is the batch to append to the topic."""

    subject_count: int
    schema_count: int
    gap: bytes


def restore_schemas(batches: Iterable[bytes], *, generations: int, now_ms: int) -> RestoredSchemas:
    """Take the copy of `_schemas`: whole batches in order. Raises CorruptMessage.

    A gap is skipped for each owner since the copy was written: an earlier restore from it may have
    run, and archived nothing.
    """
    state = State()
    for header, batch in (found for part in batches for found in iterate_batches(part)):
        with suppress(MessageTooLarge):
            for record in (
                ()
                if header.is_control
                else iterate_records(batch, size_bytes_max=UNPACKED_BYTES_MAX)
            ):
                with suppress(ValueError, RecursionError):  # A registry skips such a record, too.
                    state.replay(record.key or b"", record.value)
    subjects = [subject for subject in state.subjects() if unqualified(subject) != GAP_SUBJECT]
    ids = {
        (context_of(subject), version.id)
        for subject in subjects
        for version in state.versions(subject)
    }
    records = []
    for context in sorted(state.contexts):
        subject, last_id = (
            qualified(context, GAP_SUBJECT),
            min(state.next_id(context) - 1 + generations * SKIPPED_IDS, NUMBER_MAX - 1),
        )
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
