"""No text that a worker or a job stores, logs or reports has a secret."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pyarrow as pa
import pytest

from raftlog.base.protocol.letter_headers import EXCEPTION_CHARS_MAX
from raftlog.base.text.passwords import without_secrets
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.pipelines.job_state.gaps import Gap
from raftlog.pipelines.job_state.links import Destination, Link
from raftlog.pipelines.jobs.runtime.job_file import Job, with_variables
from raftlog.pipelines.jobs.runtime.redaction import Redaction, real_destination
from raftlog.pipelines.jobs.sink.bad_records.errors_table import commit_bad
from raftlog.pipelines.jobs.sink.bad_records.rows import ERRORS
from raftlog.pipelines.jobs.sink.destinations import published
from raftlog.pipelines.jobs.sink.stores.layout import Layout
from raftlog.pipelines.jobs.sink.stores.store import State
from raftlog.pipelines.workers import logger
from raftlog.pipelines.workers.handlers import failure_of

SECRET = "zq0made0up0here"


@pytest.mark.parametrize(
    "text",
    [
        "401 for url: https://pay.example/charge?api_key=zq0other&id=1",
        "can't reach postgresql://app:zq0other@db/shop",
        "host=db password=zq0other user=app",
        "{'Authorization': 'Bearer zq0other0long0token'}",
        "{'Authorization': 'Basic zq0other=='}",
        "Max retries exceeded with url: /services/T0000/B0000/zq0other0path",
        f"the key {SECRET} is wrong",
        "Command '['mysqldump', '--password=zq0other']' returned 1",
        "x" * (EXCEPTION_CHARS_MAX - len("OSError: zq0m")) + SECRET,
    ],
    ids=range(9),
)
def test_the_error_of_a_handler_is_stored_and_logged_without_secrets(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, text: str
) -> None:
    monkeypatch.setenv("PAYMENTS_API_KEY", SECRET)
    webhook = "https://chat.example/services/T0000/B0000/zq0other0path"
    monkeypatch.setenv("CHAT_WEBHOOK_URL", webhook)
    assert "zq0" not in failure_of(OSError(text)).exception

    error = KeyError("outer")
    error.__cause__ = OSError(text)
    logger.warning("failed: %r", error.__cause__, exc_info=error)
    assert "zq0" not in caplog.text
    assert "KeyError: 'outer'" in caplog.text


def test_the_reason_of_a_bad_record_is_stored_without_secrets() -> None:
    row = {"_partition": 0, "_offset": 0, "_error": f"a trigger has failed: password={SECRET}"}
    errors = Mock(state=State("id", {}, Layout()))
    commit_bad(errors, pa.Table.from_pylist([row], ERRORS), "id", {0: 1}, {})
    _, stored = errors.commit.call_args.args
    assert stored["_error"].to_pylist() == ["a trigger has failed: password=***"]


@pytest.mark.parametrize(
    ("name", "is_secret"),
    [
        *((each, True) for each in ("PGPASSWORD", "gh_token", "DB_PASS", "SECRET_KEY_BASE")),
        *((each, False) for each in ("KEYBOARD", "MONKEY", "SSL_KEY_FILE", "OLDPWD", "BYPASS")),
    ],
)
def test_the_name_of_a_variable_tells_whether_it_is_secret(
    monkeypatch: pytest.MonkeyPatch, name: str, is_secret: bool
) -> None:
    monkeypatch.setenv(name, SECRET)
    assert (SECRET not in without_secrets(SECRET)) == is_secret


@pytest.mark.parametrize(
    ("given", "value"),
    [
        ("lake/${PART}/orders", SECRET),
        ("${PART}/orders", f"./{SECRET}/"),
        ("${PART}/orders", f"../{SECRET}"),
        ("${PART}/orders", f"s3://{SECRET}"),
    ],
)
def test_a_reported_place_hides_its_variables_and_keeps_its_identity(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, given: str, value: str
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PART", value)
    real = published(Destination(topics="orders", format="delta", place=with_variables(given)))
    redact = Redaction(Job("a", "sink", {"delta": [given]}))
    stored = msgspec.json.encode(redact.destination(real))
    assert SECRET.encode() not in stored

    reported = msgspec.json.decode(stored, type=Destination)
    assert {reported} == {real}  # An earlier release has reported the real place.
    assert reported != replace(real, place=real.place + "2")
    assert reported.scheme == real.scheme
    gap = Gap(link=Link("orders", real.place, "g"), problem="lost", accepted_ms=1)
    assert gap.is_of(Link("orders", redact.in_place(real.place, real), "g"))
    assert not gap.is_of(Link("orders", reported.place + "2", "g"))

    assert real_destination(reported, job="a", target=given).place == real.place
    monkeypatch.setenv("PART", "other")
    with pytest.raises(InvalidArgument, match="set PART as for that job"):
        real_destination(reported, job="a", target=given)
