"""Brings rotated credentials to the clients that keep a copy of them.

Our own connections need none of this, because each new one asks `Session.login`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raftlog.base.errors import ConfigError
from raftlog.clients.connection.errors import Transient
from raftlog.clients.connection.session import Session
from raftlog.clients.registry.embedded import stopping_registries
from raftlog.pipelines.job_state.problems import CAUSES, Form

from .work import OnReport, Stopped, Task, Work, WorkReport

if TYPE_CHECKING:
    from confluent_kafka import Consumer, Producer

USER: Final = "sasl.username"
PASSWORD: Final = "sasl.password"


class LibrdkafkaLogin:
    """The login of one producer or consumer. Create this just before that client."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._login = session.login
        self._settings = {} if self._login is None else self._login.librdkafka()

    def update(self, client: Consumer | Producer) -> bool:
        """Pass a new password on. Return False if the change needs a new client."""
        login = self._session.login
        if login is None or login is self._login:
            return True
        try:
            settings = login.librdkafka()
        except ConfigError:  # A new client could not use these files either.
            return True
        if _fixed_part(settings) != _fixed_part(self._settings):
            return False
        if PASSWORD in settings:
            client.set_sasl_credentials(settings[USER], settings[PASSWORD])
        self._login = login
        return True


def _fixed_part(settings: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in settings.items() if name not in (USER, PASSWORD)}


def following_credentials(task: Task) -> Task:
    """Return a task whose attempt ends if it is failing, and a client file has changed.

    Work retries many errors itself, and keeps clients meanwhile, such as that of a registry.
    """
    return replace(
        task,
        open=partial(_attempt, task.sessions, task.open),
        open_with=task.open_with and partial(_attempt, task.sessions, task.open_with),
    )


@contextmanager
def _attempt(
    sessions: Sequence[Session],
    open_work: Callable[..., AbstractContextManager[Work]],
    *arguments: object,
) -> Iterator[Work]:
    logins = [each.login for each in sessions]

    def has_changed() -> bool:
        return logins != [each.login for each in sessions]

    with stopping_registries(), open_work(*arguments) as work:
        yield partial(_work_until_outdated, work, has_changed)


def _work_until_outdated(
    work: Work, has_changed: Callable[[], bool], is_stopped: Callable[[], bool], report: OnReport
) -> object:
    is_outdated = threading.Event()

    def note(found: WorkReport) -> None:
        report(found)
        if _is_failing(found) and has_changed():
            is_outdated.set()

    result = None
    with suppress(Stopped):
        result = work(lambda: is_stopped() or is_outdated.is_set(), note)
    if is_outdated.is_set() and not is_stopped():
        raise Transient("its client properties have changed, so it starts again")
    return result


def _is_failing(report: WorkReport) -> bool:
    forms = (CAUSES[each.code].form for each in report.problems)
    return report.failure is not None or Form.FAILURE in forms
