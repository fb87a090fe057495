"""If marked records do not arrive, all displays name the first broken stage. Otherwise none."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final

import pytest
from clusters.postgres_server import VERSIONS, installations

import raftlog
from tests.pipelines.jobs.capture.fixtures import installed

from . import events
from .patches import LIMITS, receipt_of
from .pipeline import INTERVAL_S, Pipeline
from .rule import Rule

pytestmark = pytest.mark.failover

type Event = Callable[[Pipeline], Iterator[None]]

STOPS: Final = (
    events.killed_query,
    events.killed_sink,
    events.killed_worker,
    events.terminated_sink,
    events.terminated_worker,
    events.terminated_runner,
    events.frozen_sink,
    events.frozen_capture,
    events.frozen_mirror,
    events.frozen_input,
    events.file_for_directory,
    events.revoked_right,
    events.refused_login,
    events.locked_table,
    events.cut_link,
    events.open_transaction,
    events.typo_in_capture,
    events.typo_in_mirror,
)
SLOWDOWNS: Final = (events.slow_worker, events.slow_mirror, events.sender_with_old_token)
FORMATS: Final = (events.bad_json, events.renamed_field, events.large_clicks)
HARMLESS: Final = (
    events.three_deployments,
    events.one_crash,
    events.quiet_topics,
    events.old_timestamps,
    events.paused_sink,
    events.ended_on_purpose,
    events.runner_ended_on_purpose,
    events.scanner,
)
# After this long, each of the shortened limits has passed.
ALARM_S: Final = INTERVAL_S + LIMITS["STUCK_AFTER_S"] + 2 * LIMITS["REPORT_INTERVAL_S"]


def cases(chosen: tuple[Event, ...], *, in_ci: tuple[Event, ...]) -> pytest.MarkDecorator:
    parameters = [
        pytest.param(each, marks=pytest.mark.long if each in in_ci else pytest.mark.soak)
        for each in chosen
    ]
    return pytest.mark.parametrize("event", parameters)


class SharedPipeline:
    """Lends one healthy pipeline to all cases. After a failure, the next case gets a new one."""

    def __init__(self, directories: pytest.TempPathFactory) -> None:
        self._directories = directories
        self._stack = ExitStack()
        self._rule: Rule | None = None

    @contextmanager
    def borrowed(self) -> Iterator[Rule]:
        try:
            yield self._rule or self._open()
        except BaseException:
            if self._rule is not None:
                print(self._rule.pipeline.logs())
            self.close()
            raise

    def _open(self) -> Rule:
        version = installed(max(installations(), default=VERSIONS[-1]))
        pipeline = Pipeline(self._stack, self._directories.mktemp("arrival"), version)
        self._rule = Rule(pipeline)
        self._rule.require_arrived(pipeline.start_all())
        self._rule.require_quiet()
        return self._rule

    def close(self) -> None:
        self._rule = None
        self._stack.close()


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedPipeline]:
    with closing(SharedPipeline(tmp_path_factory)) as pipeline:
        with pipeline.borrowed():
            pass  # If it can't even start, all cases fail at once.
        yield pipeline


def break_and_mend(rule: Rule, event: Event) -> set[int]:
    """Return the marks that were sent during the break."""
    with contextmanager(event)(rule.pipeline):
        marks = rule.pipeline.send()
        rule.require_named(marks)
    return marks


@cases(
    (*STOPS, events.changed_token),  # Only the input knows its refusals, so it can't be muted.
    in_ci=(
        events.killed_query,
        events.terminated_worker,
        events.revoked_right,
        events.typo_in_capture,
    ),
)
def test_a_stopped_step_is_named(event: Event, shared: SharedPipeline) -> None:
    with shared.borrowed() as rule:
        rule.require_arrived(break_and_mend(rule, event))
        rule.require_quiet()


@cases(STOPS, in_ci=(events.locked_table, events.cut_link, events.open_transaction))
def test_a_muted_step_is_named(event: Event, shared: SharedPipeline) -> None:
    with shared.borrowed() as rule:
        switch = rule.pipeline.switch
        switch.touch()
        rule.require_arrived(break_and_mend(rule, event))
        switch.unlink()
        assert receipt_of(switch).exists(), "the switch no longer reaches the jobs"
        rule.require_quiet()


@cases(SLOWDOWNS, in_ci=(events.slow_worker,))
def test_a_step_that_still_delivers_something_is_named(
    event: Event, shared: SharedPipeline
) -> None:
    with shared.borrowed() as rule:
        rule.require_arrived(break_and_mend(rule, event))
        rule.require_quiet()


@cases(FORMATS, in_ci=(events.bad_json, events.renamed_field))
def test_a_step_with_wrong_output_is_named(event: Event, shared: SharedPipeline) -> None:
    with shared.borrowed() as rule:
        spoiled = break_and_mend(rule, event)
        rule.require_arrived(rule.pipeline.send())
        time.sleep(ALARM_S)  # No event says that a finding will not end by itself.
        step = rule.require_named(spoiled)  # These records stay as they are.
        rule.pipeline.site.run(f"jobs dismiss-bad-records {step.removeprefix('job ')} --yes")
        rule.require_quiet()


@cases(HARMLESS, in_ci=(events.three_deployments, events.ended_on_purpose))
def test_a_harmless_event_is_no_problem(event: Event, shared: SharedPipeline) -> None:
    with shared.borrowed() as rule:
        with contextmanager(event)(rule.pipeline):
            marks = rule.pipeline.send()
            rule.require_arrived(marks)
            time.sleep(ALARM_S)  # No event says that an alarm will not come.
            rule.require_quiet()
        rule.require_arrived(marks)
        rule.require_quiet()


@pytest.mark.soak
def test_a_day_of_harmless_events_stays_quiet(shared: SharedPipeline) -> None:
    """The events follow each other without a rest. At the end, a long backlog shrinks."""
    with shared.borrowed() as rule:
        pipeline = rule.pipeline
        for event in HARMLESS:
            with contextmanager(event)(pipeline):
                marks = pipeline.send()
                rule.require_arrived(marks)
            rule.require_arrived(marks)
        pipeline.slow_mail_switch.touch()
        events.send_mails(pipeline, 1000)
        time.sleep(LIMITS["GROWING_S"] + ALARM_S)
        rule.require_quiet()
        pipeline.slow_mail_switch.unlink()
        rule.require_arrived(pipeline.send())


def test_the_shortened_limits_exist() -> None:
    files = Path(raftlog.__file__).parent.rglob("*.py")
    source = "\n".join(each.read_text(encoding="utf-8") for each in files)
    constants = re.findall(r"^([A-Z_]+): Final", source, re.MULTILINE)
    assert not LIMITS.keys() - constants
