"""Translates the ids that a cluster assigns: those of producers, members, generations and topics.

In a replay they differ from the recorded ones, so later requests must be rewritten.
"""

from __future__ import annotations

import struct
import uuid
from collections.abc import Callable, Mapping
from typing import Final

from raftlog.base.protocol.batches import CRC_START, NO_PRODUCER_ID, iterate_batches
from raftlog.base.protocol.checksum import crc32c
from raftlog.base.protocol.messages import Fields

_PRODUCER: Final = struct.Struct(">qh")  # Id and epoch.
_PRODUCER_POSITION: Final = 43  # In a batch.
_CRC: Final = struct.Struct(">I")
_CRC_POSITION: Final = 17

_GENERATIONS: Final = ("generation_id", "generation_id_or_member_epoch", "member_epoch")
_LEADER_EPOCHS: Final = ("current_leader_epoch", "committed_leader_epoch")


class ReplayedIds:
    """Maps each recorded id to the id that the replay has got instead."""

    def __init__(self, topic_names: Mapping[uuid.UUID, str]) -> None:
        """`topic_names` maps the recorded topic ids to names."""
        self._topic_names = topic_names
        self._producers: dict[tuple[int, int], tuple[int, int]] = {}
        self._members: dict[str, str] = {}
        self._generations: dict[tuple[str, int], int] = {}

    def learn(self, recorded: Fields, answer: Fields, group_id: str) -> None:
        """Learn the new ids by comparing a recorded response with the replayed one."""
        old = vars(recorded)
        new = vars(answer)
        if "producer_id" in old:
            self._producers[old["producer_id"], old["producer_epoch"]] = (
                new["producer_id"],
                new["producer_epoch"],
            )
        if old.get("member_id"):
            self._members[old["member_id"]] = new["member_id"]
        for name in _GENERATIONS:
            if name in old:
                self._generations[group_id, old[name]] = new[name]
        for before, after in zip(old.get("members", ()), new.get("members", ()), strict=False):
            self._members.setdefault(before.member_id, after.member_id)

    def put_into(
        self, fields: Fields, topic_id_of: Callable[[str], uuid.UUID | None], group_id: str
    ) -> None:
        """Replace the recorded ids in a request, in place. Leader epochs become -1 (unknown)."""
        found = vars(fields)
        for prefix in ("", "v3_and_below_"):
            id_field = f"{prefix}producer_id"
            epoch_field = f"{prefix}producer_epoch"
            if id_field in found:
                recorded = found[id_field], found[epoch_field]
                found[id_field], found[epoch_field] = self._producers.get(recorded, recorded)
        for name, value in found.items():
            if name == "member_id":
                found[name] = self._members.get(value, value)
            elif name in _GENERATIONS:
                found[name] = self._generations.get((group_id, value), value)
            elif name in _LEADER_EPOCHS:
                found[name] = -1
            elif name == "topic_id" and value in self._topic_names:
                found[name] = topic_id_of(self._topic_names[value]) or value
            elif name == "records" and value:
                found[name] = self._with_producers(value)
            elif isinstance(value, tuple):
                for item in value:
                    if isinstance(item, Fields):
                        self.put_into(item, topic_id_of, group_id)

    def _with_producers(self, records: bytes) -> bytes:
        """Put the new producer ids into the batches."""
        batches = []
        for header, batch in iterate_batches(records):
            changed = bytearray(batch)
            if header.producer_id != NO_PRODUCER_ID:
                pair = header.producer_id, header.producer_epoch
                _PRODUCER.pack_into(changed, _PRODUCER_POSITION, *self._producers.get(pair, pair))
                _CRC.pack_into(changed, _CRC_POSITION, crc32c(changed[CRC_START:]))
            batches.append(changed)
        return b"".join(batches)
