"""A broker's report about its scrubs has to fit into a config value."""

from __future__ import annotations

from raftlog.base.protocol.json_report import BYTES_MAX
from raftlog.base.protocol.scrub_report import ScrubReport


def test_files_that_do_not_fit_are_left_out() -> None:
    reason = "x" * (BYTES_MAX // 2)
    report = ScrubReport(unrepaired_files={"first": reason, "second": reason})
    assert ScrubReport.parse(report.format()).unrepaired_files == {"first": reason}
