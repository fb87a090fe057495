"""Producers whose earlier batches a new leader does not know.

There are two reasons for an unknown producer to begin with a sequence that is not 0:

- The producer was forgotten. Its records were deleted, or it has paused for longer than its state
  is kept. It may continue where it was.
- Its first batches are still in flight. The old leader has died without having replicated them, or
  they arrived just before the first leader had created the partition (KAFKA-19880). They will be
  repeated, and have to come first. If a later batch were accepted before them, they would be
  refused as out of order. Clients then retry them for ever, or take that for a sign that they had
  been written, and report lost records as delivered.

The log can't tell these cases apart, but the producer can. After a retriable error, clients wait
for all requests in flight and then retry their batches in order. So the leader answers the first
batch once with a retriable error. The batch that it gets next is the first one that the producer
still needs to write.

An out-of-order batch of a known producer gets the same error, and is refused only if it comes
again. librdkafka may send such a batch to the new leader before it retries the earlier ones. After
a refusal it would bump its epoch, and write unacknowledged batches a second time.
"""

from __future__ import annotations

from typing import Final

from raftlog.base.errors import NotEnoughReplicas
from raftlog.base.ids import ProducerEpoch, ProducerId

# The limit of idempotent producers. If more batches are refused, the producer has given up the
# first one.
REQUESTS_IN_FLIGHT_MAX: Final = 5
# Beyond this, the oldest entry is removed. Its producer has to repeat its batch once more.
PRODUCERS_MAX: Final = 1000


class UnknownProducers:
    """The producers that one leader has asked to repeat their batches."""

    __slots__ = ("_refused",)

    def __init__(self) -> None:
        # The key is the producer, its epoch and the expected sequence. The value is the lowest
        # sequence that was refused, and the number of refusals.
        self._refused: dict[tuple[ProducerId, ProducerEpoch, int], tuple[int, int]] = {}

    def check(
        self, producer_id: ProducerId, epoch: ProducerEpoch, first_sequence: int, expected: int = 0
    ) -> None:
        """Let a batch pass only if no earlier batch of the producer will follow.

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
