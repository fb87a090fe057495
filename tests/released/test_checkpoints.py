"""Version 1 of a capture's checkpoint and heartbeat. The sample never changes."""

import pytest

from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.captured.checkpoints import (
    Checkpoint,
    Heartbeat,
    checkpoint_key,
    decode_progress,
    heartbeat_key,
)
from raftlog.clients.records.captured.definitions import decode_definition
from tests.released.test_capture_additions import values_in


def test_the_records_are_read():
    values = values_in("checkpoints-1/records.tsv")
    checkpoint = decode_progress("shop", values[checkpoint_key("shop")], Checkpoint)
    assert checkpoint.offsets == {"public.orders": {0: 7, 1: 3}}
    heartbeat = decode_progress("shop", values[heartbeat_key("shop")], Heartbeat)
    assert heartbeat == Heartbeat(1000, is_continuous=True)
    assert decode_definition("shop.public.orders", values[b"public.orders"]).has_checkpoints


@pytest.mark.parametrize(("value", "advice"), [(b'{"version":2}', "newer"), (b"[", "restart")])
def test_other_records_are_refused(value, advice):
    with pytest.raises(ClientError, match=advice):
        decode_progress("shop", value, Checkpoint)
