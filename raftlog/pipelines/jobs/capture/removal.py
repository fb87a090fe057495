"""Removes a capture: its slot, its position and its status. Its tables' topics stay."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import replace

from raftlog.base.extras import needed_for
from raftlog.base.ids import Offset, TopicName, TopicPartition
from raftlog.base.protocol.batches import Compression, Record
from raftlog.base.text.pasting import to_paste
from raftlog.clients.admin.queries.offsets import bounds_of
from raftlog.clients.admin.queries.records import PartitionClient
from raftlog.clients.admin.queries.topics import partition_count_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, NotAuthorized
from raftlog.clients.records.captured.definitions import (
    definitions_topic,
    encode_definition,
    key_of,
)
from raftlog.pipelines.job_state.status import job_topic, read_status
from raftlog.pipelines.jobs.runtime.job_file import NAME
from raftlog.pipelines.jobs.runtime.removal import delete_topic, has_job, refuse_if_running
from raftlog.pipelines.jobs.runtime.rights import may_use_topic
from raftlog.pipelines.jobs.runtime.work import PossibleLoss

from .options import slot_of
from .state import Identity, state_partition
from .topics import has_records_after, read_state


def is_capture(brokers: Brokers, name: str) -> bool:
    """True if a capture of this name has a state topic. Raises ClientError."""
    if not NAME.fullmatch(name):
        return False
    try:
        return partition_count_of(brokers, state_partition(name).topic) > 0
    except NotAuthorized:
        # The owner of a sink or a mirror needs no right to the topics of captures.
        if read_status(brokers, name).kind == "capture":
            raise
        return False


def remove_capture(
    brokers: Brokers,
    name: str,
    *,
    url: str | None,
    keeps_slot: bool,
    confirm: Callable[[str], object],
) -> list[str]:
    """Return notes for the user. `confirm` gets a question, and may raise. Raises ClientError."""
    has_status = has_job(brokers, name)
    if has_status:
        refuse_if_running(brokers, name)

    topics = [state_partition(name).topic, *([job_topic(name)] if has_status else [])]
    for topic in topics:
        if not may_use_topic(brokers, topic, "DELETE"):
            raise ClientError(f"nothing was removed: that needs DELETE on the topic {topic}")

    if keeps_slot:
        confirm(f"Forget the position of the capture {name}, and keep its slot?")
    # Without an identity, a slot of this name may belong to another cluster.
    identity = None if keeps_slot else read_state(brokers, name).identity
    if identity is None:
        notes = [
            "no slot was dropped; if one is left that no cluster needs, run"
            + to_paste(f"SELECT pg_drop_replication_slot('{slot_of(name)}')")
        ]
    else:
        notes = _drop_slot(name, identity, url, confirm)
    notes += _mark_definitions(brokers, name)
    # The slot goes first, so that a command that is interrupted can be repeated.
    for topic in topics:
        delete_topic(brokers, topic)
    return notes


def _mark_definitions(brokers: Brokers, name: str) -> list[str]:
    """Tell readers that the topics of the capture get no more changes. Return notes."""
    try:
        state = read_state(brokers, name)
    except PossibleLoss, NotAuthorized:  # --keep-slot also removes a state that can't be read.
        return []
    if state.identity is None:
        return []
    prefix = state.identity.prefix
    now_ms = int(time.time() * 1000)
    records: list[Record] = []
    for table in state.tables.values():
        definition = state.definition_of(table, capture=name)
        if definition is None or not table.is_followed:
            continue
        removed = replace(
            definition,
            status="removed",
            difference="its capture was removed, so the topic gets no more changes",
            is_repairing=False,
            final_offsets=_final_offsets(brokers, table.topic, state.end_offsets(table.topic)),
        )
        key = key_of(prefix, table.topic)
        records.append(Record(0, now_ms, key, encode_definition(removed)))
    topic = definitions_topic(prefix)
    try:
        if records and partition_count_of(brokers, topic):
            client = PartitionClient(brokers, TopicPartition(topic, 0))
            for record in records:  # Together, they could exceed the size of a batch.
                client.write([record], Compression.NONE)
    except NotAuthorized:
        return [f"readers are not told that the capture is gone: that needs WRITE on {topic}"]
    return []


def _final_offsets(
    brokers: Brokers, topic: TopicName, ends: dict[int, Offset]
) -> dict[int, Offset]:
    """Move the ends of the capture's events past the markers and aborted records that follow."""
    with suppress(NotAuthorized):
        keys = [TopicPartition(topic, n) for n in range(partition_count_of(brokers, topic))]
        if keys and not has_records_after(brokers, topic, ends):
            bounds = bounds_of(brokers, keys, is_committed=False)
            return {key.partition: end for key, (_, end) in bounds.items()}
    return {number: end + 1 for number, end in ends.items()}


def _drop_slot(
    name: str, identity: Identity, url: str | None, confirm: Callable[[str], object]
) -> list[str]:
    with needed_for("dropping a slot", extra="postgres"):
        from .addresses import url_of_stored
        from .connections import address_of
        from .slot_removal import drop_slot

    # Any client with WRITE on the topic can change the stored address, so the question shows it.
    address = address_of(url) if url else url_of_stored(identity.address)
    confirm(
        f"Drop the slot {slot_of(name)} at {address}? The changes that it has not delivered are "
        "then lost."
    )
    try:
        return drop_slot(name, identity, url or address)
    except ClientError as error:
        raise ClientError(
            f"{error}. Nothing more was removed; --postgres URL names another address, and "
            "--keep-slot leaves the database alone"
        ) from None
