"""The arguments that `Admin.consume` and `raftlog consume` share."""

from __future__ import annotations

import pytest

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.consuming import COMMAND, LIBRARY, Behavior, ConsumeOptions


def test_only_the_command_follows_from_the_end() -> None:
    assert ConsumeOptions(behavior=COMMAND, follow=True).starts_at_end
    assert not ConsumeOptions(behavior=COMMAND, follow=True, from_beginning=True).starts_at_end
    assert not ConsumeOptions(behavior=COMMAND).starts_at_end
    assert not ConsumeOptions(behavior=LIBRARY, follow=True).starts_at_end


@pytest.mark.parametrize(
    ("behavior", "message"),
    [
        pytest.param(LIBRARY, "share_group and since exclude each other", id="library"),
        pytest.param(COMMAND, "--share-group and --from exclude each other", id="command"),
    ],
)
def test_an_error_names_arguments_as_the_caller_does(behavior: Behavior, message: str) -> None:
    with pytest.raises(InvalidArgument) as raised:
        ConsumeOptions(behavior=behavior, share_group="workers", since="-10m")
    assert str(raised.value) == message


def test_the_offset_zero_counts_as_given() -> None:
    with pytest.raises(InvalidArgument, match="group and offset"):
        ConsumeOptions(behavior=LIBRARY, group="billing", offset=0)
