"""Marks the rows, and lists the advice that has no row in this folder."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final


def row[Test: Callable[..., None]](*codes: str) -> Callable[[Test], Test]:
    """Make a test a row of these problem codes. It fails unless it follows the advice of each."""

    def mark(test: Test) -> Test:
        test.codes = codes
        return test

    return mark


CAPTURE: Final = "tests/pipelines/jobs/capture"
# These tests have a setting of their own, and run the commands that the checks print there.
ELSEWHERE: Final = {
    "certificates": (
        "tests/node/server/test_own_certificate.py::test_doctor_and_the_node_name_the_command"
    ),
    "jobs": (
        f"{CAPTURE}/test_erasure.py::test_doctor_warns_of_a_retention_that_deletes_current_rows"
    ),
    "changes-expire": (
        f"{CAPTURE}/test_timers.py::test_each_kind_of_reader_is_warned_before_a_deletion"
    ),
    "capture-warning": (
        f"{CAPTURE}/test_advice.py::test_the_transaction_that_blocks_a_new_table_is_ended"
    ),
    **dict.fromkeys(
        ("login-refused", "limit-reached"),
        f"{CAPTURE}/test_advice.py::test_the_first_fix_lets_a_job_connect",
    ),
    **dict.fromkeys(
        ("falls-behind", "records-wait", "job-stuck"),
        "tests/pipelines/jobs/test_throttled_jobs.py::test_the_advice_lifts_the_quota",
    ),
    "timestamps-in-seconds": (
        "tests/pipelines/jobs/query/test_gaps.py"
        "::test_windows_of_1970_stay_a_gap_that_the_advice_repairs"
    ),
}
# The same branch of job_fixes.py gives the commands for both codes. Only the second one is caused.
SAME_ADVICE: Final = {
    "file-missing": "file-damaged",
    "no-match": "field-missing",
    "some-requests-refused": "requests-refused",
    "source-expires": "retention-near",
}
# What the user must do instead. A printed command only shows more, or opens a page of the manual.
NO_COMMAND: Final = {
    "hung-disks": "repair or replace the disk",
    "slow-disks": "take load off the machine, or replace the disk",
    "clocks": "set the clock of a machine, which no test may do",
    "report-from-future": "set the clock of a machine",
    "producer-ids": "change the program",
    "job-cannot-start": "correct the file of jobs",
    "client-file-unusable": "correct the client properties",
    "job-error": "read the error",
    "job-crashed": "give it more memory",
    "server-unreachable": "start the server, or repair the link",
    "target-full": "make room on the disk of the target",
    "partition-unavailable": "follow the finding about the partition",
    "source-differs": "follow the finding about the earlier job",
    "copy-differs": "follow the manual",
    "table-not-captured": "follow the manual",
    "keys-split": "follow the manual",
    "not-copied": "follow the manual",
    "dead-letters-missing": "follow the manual",
    "dead-letters-wait": "wait until the broker can write",
    "rows-discarded": "change the trigger",
    "slot-large": "end the transaction, or let the capture catch up",
    "unknown-problem": "use the later release",
    "no-consumer": "start the consumers; only the console's map has this code",
    "no-commits": "look at the consumers; only the console's map has this code",
}
# Each finding of these checks has a code of its own.
WITHOUT_CODE: Final = ("dead-letter-topics", "dead-letters", "queues")
