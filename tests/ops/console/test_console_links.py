"""The page of the cluster notes when a link breaks, and when it works again."""

from unittest.mock import Mock

from raftlog.clients.admin.evidence import Evidence
from raftlog.ops.console.pages.quorum import Painter

NODES = frozenset({1, 2, 3})


def test_a_missing_report_is_no_repair():
    painter = Painter(Mock())
    healthy = Mock(link_silences_ms={})
    broken = Mock(link_silences_ms={2: 4000})

    for time_ms, report in [(10_000, broken), (12_000, None), (14_000, broken), (16_000, healthy)]:
        evidence = Evidence(
            time_ms=time_ms, answering=NODES, unfenced=NODES, has_quorum=True, absences={}
        )
        painter._note_breaks(evidence, {1: report, 2: healthy, 3: healthy})

    assert list(painter._breaks) == [({1, 2}, 6000)]
    assert [note.time_ms for note in painter._repairs] == [16_000]
