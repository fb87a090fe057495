"""Version 1 of the record of a loss in `_schemas`.

The sample never changes: later releases must read it.

It has the schema with id 1, and then that record.
"""

from pathlib import Path

from raftlog.base.protocol.batches import decode_batch
from raftlog.clients.registry.state import State

SAMPLE = Path(__file__).with_name("schemas-loss-1") / "00000000000000000000.log"


def test_each_context_skips_the_ids_that_may_have_been_lost():
    state = State()
    for record in decode_batch(SAMPLE.read_bytes()):
        state.replay(record.key, record.value)
    assert list(state.subjects()) == ["kept"]
    assert (state.next_id("."), state.next_id(".other")) == (10_002, 10_001)
