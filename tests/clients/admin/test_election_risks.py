"""What the preview of an unclean election says may be lost."""

import pytest

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.log_ends import LogEnd
from raftlog.clients.admin.elections import _leaderless


@pytest.mark.parametrize(
    ("winner", "other", "lost_from_offset"),
    [
        pytest.param(LogEnd(1, 60), LogEnd(1, 50), 60, id="same-epoch"),
        pytest.param(LogEnd(1, 60), LogEnd(2, 55), None, id="newer-epoch-and-shorter"),
        pytest.param(LogEnd(1, 60), LogEnd(2, 70), None, id="newer-epoch-and-longer"),
        pytest.param(LogEnd(-1, 60), LogEnd(2, 55), 60, id="winner-without-epoch"),
    ],
)
def test_the_loss_is_unknown_if_a_newer_epoch_is_passed_over(winner, other, lost_from_offset):
    risk = _leaderless(TopicPartition("t", 0), (2, 3), {2: winner, 3: other}, 2)
    assert (risk.most_complete, risk.lost_from_offset) == (2, lost_from_offset)
