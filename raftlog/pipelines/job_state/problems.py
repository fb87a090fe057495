"""PURE: the problems of jobs as values, and the table of their codes.

Programs decide by a problem's code and figures. Its `detail` is only shown, and never parsed.
ops/doctor/checks/jobs.py adds the headline and the fixes. Codes are stored and public, so they
stay.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from typing import Final, NamedTuple

from .links import Difference

# A figure of a view that can't compute its result, and therefore commits nothing.
KEEPS_LAST_ROWS: Final = "keeps_last_rows"
# A figure of a sink whose table has lost rows. The topic may still have them.
DAMAGED_TABLE: Final = "damaged_table"
# A figure of a sink whose table has a feature that the sink can't use. No retry helps.
UNSUPPORTED_TABLE: Final = "unsupported_table"


class Level(StrEnum):
    """A problem does harm now, or will after one more failure.

    A warning will do harm later, or only in some cases.
    """

    PROBLEM = "problem"
    WARNING = "warning"


class Cause(StrEnum):
    """The code of a problem. CAUSES explains each."""

    DEAD = "job-dead"
    CANNOT_START = "job-cannot-start"
    WRONG_CLOCK = "report-from-future"
    POSSIBLE_LOSS = "possible-loss"
    STUCK = "job-stuck"

    ERROR = "job-error"
    CRASHED = "job-crashed"
    UNREACHABLE = "server-unreachable"
    LOGIN_REFUSED = "login-refused"
    CLIENT_FILE = "client-file-unusable"
    RIGHT_MISSING = "right-missing"
    TOPIC_MISSING = "topic-missing"
    TABLE_LOCKED = "table-locked"
    NOT_WRITABLE = "target-not-writable"
    TARGET_FULL = "target-full"
    TOO_LARGE = "record-too-large"
    TOPIC_REFUSES = "topic-refuses"
    UNAVAILABLE = "partition-unavailable"
    TABLE_CHANGED = "table-changed"
    FILE_MISSING = "file-missing"
    FILE_DAMAGED = "file-damaged"
    LIMIT_REACHED = "limit-reached"

    DIFFERS = "copy-differs"
    BAD_RECORDS = "bad-records"
    NEEDS_SNAPSHOT = "snapshot-needed"
    NOT_CAPTURED = "table-not-captured"
    POSITION_LOST = "position-lost"
    LOSS_ACCEPTED = "loss-accepted"
    INHERITED = "source-differs"

    NO_CONSUMER = "no-consumer"
    NO_COMMITS = "no-commits"

    STANDS_STILL = "records-wait"
    FALLS_BEHIND = "falls-behind"
    TERMINATED = "job-terminated"
    OPEN_TRANSACTION = "open-transaction"
    FIELD_MISSING = "field-missing"
    NO_MATCH = "no-match"
    SOURCE_GONE = "source-table-gone"
    SENDER_REFUSED = "sender-refused"
    SOME_REFUSED = "some-requests-refused"
    KEYS_SPLIT = "keys-split"
    ROWS_DISCARDED = "rows-discarded"
    ROWS_DELETED = "rows-deleted"
    TIME_IN_SECONDS = "timestamps-in-seconds"
    REQUESTS_REFUSED = "requests-refused"
    NOT_COPIED = "not-copied"
    RETENTION_NEAR = "retention-near"
    RETENTION_REACHED = "retention-reached"
    SIZE_NEAR = "size-limit-near"
    DELETES_NEAR = "deletes-expire"
    CHANGES_NEAR = "changes-expire"
    SOURCE_EXPIRES = "source-expires"
    SLOT_UNREAD = "slot-unread"
    SLOT_LARGE = "slot-large"
    CAPTURE_WARNING = "capture-warning"
    OF_LATER_RELEASE = "unknown-problem"

    NO_WORKER = "no-worker"
    WORKERS_STILL = "workers-stand-still"
    HANDLER_FAILS = "handler-fails"
    HELD_UP = "partition-held-up"
    WINDOW_FULL = "queue-window-full"
    JOBS_DELETED = "queue-jobs-deleted"
    RETENTION_SHORT = "queue-retention-short"
    WAITING_AT_RISK = "waiting-jobs-at-risk"
    LETTER_TOPIC = "dead-letter-topic-unusable"
    LETTERS_WAIT = "dead-letters-wait"
    LETTERS_MISSING = "dead-letters-missing"
    LETTERS_DELETED = "dead-letters-deleted"


class Form(Enum):
    """Where a problem also appears among the other fields of a `JobStatus`."""

    STATE = auto()  # It is the reason for the `state`.
    FAILURE = auto()  # An error that is retried. It is a DIFFERENCE if it hits only one table.
    DIFFERENCE = auto()  # In `differences`.
    ALERT = auto()  # In `warnings` and `alerts`. A reported one holds only while the job runs.
    WARNING = auto()  # In `warnings`.
    NONE = auto()


class Entry(NamedTuple):
    level: Level
    form: Form
    meaning: str
    figures: tuple[str, ...] = ()  # The names of those that it may have.


def _problem(form: Form, meaning: str, *figures: str) -> Entry:
    return Entry(Level.PROBLEM, form, meaning, figures)


def _warning(form: Form, meaning: str, *figures: str) -> Entry:
    return Entry(Level.WARNING, form, meaning, figures)


def _gap(meaning: str, *figures: str) -> Entry:
    """See open_gaps.py."""
    meaning += " This gap is open until it is repaired or dismissed."
    return _problem(Form.WARNING, meaning, *figures, "gap", "result", "last_ms")


CAUSES: Final[Mapping[Cause, Entry]] = {
    Cause.DEAD: _problem(
        Form.STATE, "Its process or its machine is down, or it can't reach this cluster."
    ),
    Cause.CANNOT_START: _problem(
        Form.STATE, "Its section in the file of jobs is wrong, or a variable is not set."
    ),
    Cause.WRONG_CLOCK: _problem(
        Form.STATE,
        "Its state is unknown, because its report is from the future: this machine's or a "
        "broker's clock is wrong.",
    ),
    Cause.POSSIBLE_LOSS: _problem(
        Form.STATE,
        "Continuing could lose or repeat records, so it waits for your decision.",
        "loss",
        "change",
        DAMAGED_TABLE,
    ),
    Cause.STUCK: _problem(Form.STATE, "It lags and makes no progress."),
    Cause.ERROR: _warning(Form.FAILURE, "Its work has failed."),
    Cause.CRASHED: _warning(
        Form.FAILURE, "Its process has crashed or was killed, perhaps for lack of memory."
    ),
    Cause.UNREACHABLE: _warning(
        Form.FAILURE, "A server does not answer. Start it, or repair the link to it."
    ),
    Cause.LOGIN_REFUSED: _warning(
        Form.FAILURE,
        "A login has failed. The error has the reason that the server gave.",
    ),
    Cause.CLIENT_FILE: _warning(
        Form.FAILURE,
        "Its client properties or a certificate are missing, unreadable or wrong. "
        "Correct the file, and the job continues by itself.",
    ),
    Cause.RIGHT_MISSING: _warning(
        Form.FAILURE, "Its user lacks a right. Grant it.", "resource", "topic", "schema", "table"
    ),
    Cause.TOPIC_MISSING: _warning(Form.FAILURE, "A topic that it needs does not exist.", "topic"),
    Cause.TABLE_LOCKED: _warning(
        Form.FAILURE,
        "A transaction in a database holds a lock that it needs.",
        "pid",
        "gid",
        "database",
    ),
    Cause.NOT_WRITABLE: _warning(
        Form.FAILURE,
        "Its target is read-only, or its user may not use a file. Allow that again.",
        "path",
    ),
    Cause.TARGET_FULL: _warning(Form.FAILURE, "The disk of its target is full. Make room there."),
    Cause.TOO_LARGE: _warning(Form.FAILURE, "A record is larger than its topic allows.", "topic"),
    Cause.TOPIC_REFUSES: _warning(
        Form.FAILURE,
        "A config of a topic forbids its records. Change that config.",
        "topic",
        "config",
    ),
    Cause.UNAVAILABLE: _warning(
        Form.FAILURE, "A partition lacks its leader, its disk, or in-sync replicas.", "topic"
    ),
    Cause.TABLE_CHANGED: _warning(
        Form.FAILURE, "A database, a table, a column or an index is missing or altered."
    ),
    Cause.FILE_MISSING: _warning(
        Form.FAILURE, "A file, a directory or a bucket is gone or replaced. Put it back.", "path"
    ),
    Cause.FILE_DAMAGED: _warning(
        Form.FAILURE, "A file is damaged. Restore it, or fill a new table."
    ),
    Cause.LIMIT_REACHED: _warning(
        Form.FAILURE, "It has reached a limit for memory, files or connections. Raise that limit."
    ),
    Cause.DIFFERS: _problem(
        Form.DIFFERENCE,
        "A target is not equal to its source, even when the job has caught up.",
        KEEPS_LAST_ROWS,
    ),
    Cause.BAD_RECORDS: _problem(
        Form.DIFFERENCE, "Bad records are open until they are retried or dismissed.", "records"
    ),
    Cause.NEEDS_SNAPSHOT: _problem(
        Form.DIFFERENCE, "A topic equals its table again only after a new snapshot."
    ),
    Cause.NOT_CAPTURED: _problem(Form.DIFFERENCE, "A table of a capture has no topic."),
    Cause.POSITION_LOST: _problem(
        Form.DIFFERENCE, "The job can't continue at its position without a loss."
    ),
    Cause.LOSS_ACCEPTED: _problem(Form.DIFFERENCE, "The job has continued after a loss."),
    Cause.INHERITED: _problem(Form.DIFFERENCE, "An earlier stage has made the job's source wrong."),
    Cause.NO_CONSUMER: _warning(
        Form.NONE, "Records wait for a group without members. Start its consumers.", "records"
    ),
    Cause.NO_COMMITS: _warning(
        Form.NONE,
        "A consumer hangs, or it commits rarely. The group's page looks for the reason.",
        "waited_s",
    ),
    Cause.STANDS_STILL: _problem(
        Form.ALERT,
        "Records wait for longer than the job's interval explains, and its position does not move.",
        "records",
        "waited_s",
    ),
    Cause.FALLS_BEHIND: _warning(
        Form.ALERT,
        "Records arrive faster than they are done: the age of the oldest has kept growing for "
        "at least five minutes, and the backlog does not shrink.",
        "records",
        "waited_s",
    ),
    Cause.TERMINATED: _warning(
        Form.ALERT,
        "A signal has ended it, as in a deployment, and no new process has followed.",
        "records",
        "waited_s",
    ),
    Cause.OPEN_TRANSACTION: _warning(
        Form.ALERT,
        "Jobs read only what is committed, so all records after an open transaction wait for it.",
        "partition",
        "offset",
        "transactional_id",
    ),
    Cause.FIELD_MISSING: _gap(
        "Records lack a field that a query or a table uses, so they were dropped, or have nulls.",
        "field",
        "partition",
        "offset",
        "end_offset",
        "new_fields",
    ),
    Cause.NO_MATCH: _gap(
        "A query has looked up records while values of its lookup table could not be read.",
        "partition",
        "offset",
    ),
    Cause.SOURCE_GONE: _gap(
        "A captured table that the job reads was dropped or renamed, so it gets no more changes."
    ),
    Cause.SENDER_REFUSED: _gap(
        "An HTTP input has refused a sender that had proved its identity, so events are missing.",
        "requests",
        "status",
        "reason",
        "advised_bytes",
    ),
    Cause.SOME_REFUSED: _warning(
        Form.ALERT,
        "An HTTP input keeps refusing a share of the requests for a topic, such as those of one "
        "sender. That sender may drop its data.",
        "requests",
        "status",
        "reason",
    ),
    Cause.KEYS_SPLIT: _problem(
        Form.DIFFERENCE,
        "A key has a row for each partition that it is in. Partitions were added, or the "
        "producers use different partitioners.",
    ),
    Cause.ROWS_DISCARDED: _warning(
        Form.WARNING,
        "A BEFORE trigger that returns NULL discards its row. The sink does not send it again.",
    ),
    Cause.ROWS_DELETED: _gap(
        "Somebody else has deleted rows from a table in PostgreSQL that a sink keeps with upserts."
    ),
    Cause.TIME_IN_SECONDS: _gap(
        "A producer seems to send timestamps in seconds instead of milliseconds, so the present "
        "windows lack its records.",
        "records",
        "partition",
        "offset",
    ),
    Cause.REQUESTS_REFUSED: _problem(
        Form.ALERT,
        "An HTTP input has refused all recent requests for a topic, and senders may drop their "
        "data. The next accepted request ends this problem.",
        "requests",
        "status",
        "reason",
    ),
    Cause.NOT_COPIED: _warning(Form.ALERT, "A topic, a group or a schema is not copied."),
    Cause.RETENTION_NEAR: _warning(
        Form.NONE,
        "The source may soon delete records that the job has not delivered. The job then stops.",
        "left_s",
    ),
    Cause.RETENTION_REACHED: _problem(
        Form.NONE, "The source may now delete records that the job has not delivered."
    ),
    Cause.SIZE_NEAR: _warning(
        Form.ALERT, "Unread records fill most of the source's retention.bytes.", "advised_bytes"
    ),
    Cause.DELETES_NEAR: _warning(Form.ALERT, "Compaction may soon drop unread deletes."),
    Cause.CHANGES_NEAR: _warning(
        Form.ALERT, "Compaction may soon drop unread changes of a captured table."
    ),
    Cause.SOURCE_EXPIRES: _warning(
        Form.ALERT, "The source of a mirror may soon delete records that are not copied."
    ),
    Cause.SLOT_UNREAD: _warning(
        Form.NONE,
        "PostgreSQL keeps all later WAL for a slot that is not read, which can fill its disk.",
        "wal_bytes",
    ),
    Cause.SLOT_LARGE: _warning(
        Form.NONE,
        "A slot grows while its capture is behind, or a transaction in the database stays open.",
        "wal_bytes",
    ),
    Cause.OF_LATER_RELEASE: _warning(
        Form.WARNING, "A later release has reported it. Use that release to see its fixes."
    ),
    Cause.CAPTURE_WARNING: _warning(
        Form.WARNING,
        "A table, a setting or an open transaction of a capture's database needs attention.",
        "pid",
        "gid",
        "database",
    ),
    Cause.NO_WORKER: _warning(
        Form.NONE,
        "Records wait in a topic that no worker of the group reads.",
        "records",
        "waited_s",
    ),
    Cause.WORKERS_STILL: _warning(
        Form.NONE,
        "The group has workers, but they have ended no queue job for unusually long, one runs far "
        "longer than all others, or they only put them off.",
        "records",
        "waited_s",
        "partitions",
        "partition",
        "offset",
    ),
    Cause.HANDLER_FAILS: _warning(
        Form.NONE, "Queue jobs have failed, and wait for their next attempt.", "records"
    ),
    Cause.HELD_UP: _warning(
        Form.NONE,
        "A record holds up a partition of an ordered worker.",
        "partitions",
        "partition",
        "offset",
    ),
    Cause.WINDOW_FULL: _warning(
        Form.NONE, "So many failed queue jobs wait that they may hold up new ones.", "limit"
    ),
    Cause.JOBS_DELETED: _warning(
        Form.NONE, "Queue jobs were deleted before they were finished.", "records"
    ),
    Cause.RETENTION_SHORT: _warning(
        Form.NONE,
        "Retention can delete a queue job between its attempts.",
        "retention_ms",
        "delay_ms",
    ),
    Cause.WAITING_AT_RISK: _warning(Form.NONE, "Retention can delete a queue job before its time."),
    Cause.LETTER_TOPIC: _problem(Form.NONE, "A group's dead-letter topic can't take letters."),
    Cause.LETTERS_WAIT: _warning(Form.NONE, "A broker can't write dead letters yet."),
    Cause.LETTERS_MISSING: _warning(
        Form.NONE, "Queue jobs were given up without a dead letter.", "records"
    ),
    Cause.LETTERS_DELETED: _warning(
        Form.NONE, "Dead letters were deleted while they were open.", "records"
    ),
}


@dataclass(frozen=True)
class Problem:
    """Something that is wrong with a job. `raftlog docs problem-codes` lists the codes.

    `subject` is a table or a topic, or empty for the whole job. `detail` is for people, such as the
    text of an error. `since_ms` is when the problem began, if that is known.
    """

    code: Cause
    subject: str = ""
    detail: str = ""
    figures: Mapping[str, int | str] = field(default_factory=dict, hash=False)
    since_ms: int | None = field(default=None, compare=False)


def form_of(problem: Problem) -> Form:
    form = CAUSES[problem.code].form
    return Form.DIFFERENCE if form is Form.FAILURE and problem.subject else form


def explains_state(problem: Problem) -> bool:
    return form_of(problem) in (Form.STATE, Form.FAILURE)


def differences_in(problems: tuple[Problem, ...]) -> tuple[Difference, ...]:
    return tuple(
        Difference(each.subject, each.detail)
        for each in problems
        if form_of(each) is Form.DIFFERENCE
    )


def details_in(problems: tuple[Problem, ...], *forms: Form) -> tuple[str, ...]:
    return tuple(each.detail for each in problems if form_of(each) in forms)
