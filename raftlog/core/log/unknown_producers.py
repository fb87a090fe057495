"""Producers whose earlier batches a new leader does not know.

There are two reasons for an unknown producer to begin with a sequence that is not 0:

- The producer was forgotten. Its records were deleted, or it has paused for longer than its state
  is kept. It may go on where it was.
- Its first batches are still in flight: the old leader has died without having replicated them.
  They will be repeated, and have to come first. If a later batch were accepted before them, they
  would be refused as out of order. Clients take that for a sign that they had been written, and
  report lost records as delivered.

The log can't tell which it is. The producer can: after a retriable error, clients wait for all
requests in flight and then repeat their batches in order. So the leader sends the first batch back
once. The batch that comes next is the first one that the producer still needs to write.

A batch of a known producer that is out of order is sent back in the same way, and refused only if
it comes again. librdkafka may send it to the new leader before it repeats the earlier ones. After a
refusal it would raise its epoch, and write unacknowledged batches a second time.
"""

from __future__ import annotations

from typing import Final

from raftlog.errors import NotEnoughReplicas
from raftlog.ids import ProducerEpoch, ProducerId

# The limit of idempotent producers. If more batches are refused, the producer has given up the
# first one.
REQUESTS_IN_FLIGHT_MAX: Final = 5
# Beyond this, the oldest entry is removed. Its producer has to repeat its batch once more.
PRODUCERS_MAX: Final = 1000


class UnknownProducers:
    """The producers that one leader has asked to repeat their batches."""

    __slots__ = ("_refused",)

    def __init__(self) -> None:
        # Each gap has its lowest sequence and its count.
        self._refused: dict[tuple[ProducerId, ProducerEpoch, int], tuple[int, int]] = {}

    def check(
        self, producer_id: ProducerId, epoch: ProducerEpoch, first_sequence: int, expected: int = 0
    ) -> None:
        """Return if no earlier batch of the producer will follow.

        Raises NotEnoughReplicas, which clients answer by repeating their batches.
        """
        key = producer_id, epoch, expected
        lowest, count = self._refused.pop(key, (first_sequence, 0))
        is_repeated = count > 0 and first_sequence <= lowest
        if first_sequence == 0 or is_repeated or count == REQUESTS_IN_FLIGHT_MAX:
            return
        if len(self._refused) == PRODUCERS_MAX:
            del self._refused[next(iter(self._refused))]
        self._refused[key] = lowest, count + 1
        raise NotEnoughReplicas(
            f"the leader is new: producer {producer_id} has to repeat its batches up to sequence "
            f"{first_sequence}"
        )
