"""What commands show about nodes that do not answer: a warning, and the screens of --watch."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final, NoReturn

from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.outages import is_outage

from .output import print_text, print_warning
from .readers import only_printing

if TYPE_CHECKING:
    from raftlog.clients.admin.evidence import Evidence
    from raftlog.clients.connection.brokers import Brokers
    from raftlog.clients.connection.session import Session

PAUSE_S: Final = 1.0
CLEAR_SCREEN: Final = "\x1b[2J\x1b[H"


def clear_screen() -> None:
    if sys.stdout.isatty():
        sys.stdout.write(CLEAR_SCREEN)
        sys.stdout.flush()


def warn_if_unconfirmed(session: Session) -> None:
    """Say why the metadata that a command has printed may be out of date, if it may."""
    from raftlog.clients.admin.poller import ClusterPoller

    with suppress(ClientError), ClusterPoller(session) as poller:
        evidence = poller.poll_until_settled()
        if not evidence.confirms_metadata:
            print_warning(f"warning: this may be out of date: {evidence.problem}")


def watch_answers[T](
    ask: Callable[[], T], show: Callable[[T], object], *, pause_s: float
) -> NoReturn:
    """Show what `ask` returns until Ctrl-C.

    Raises ClientError. An outage ends the command only if the cluster has never answered.
    """
    with only_printing():
        found = ask()
        clear_screen()
        show(found)
        while True:
            sys.stdout.flush()
            time.sleep(pause_s)
            with _outage_to(_show_outage):
                found = ask()
                clear_screen()
                show(found)


def _show_outage(problem: str) -> None:
    clear_screen()
    print_warning(f"{time.strftime('%H:%M:%S')} {problem}; still trying")


@contextmanager
def _outage_to(report: Callable[[str], None]) -> Iterator[None]:
    """Report the error of an outage instead of raising it."""
    try:
        yield
    except ClientError as error:
        if not is_outage(error):
            raise
        report(str(error))


def watch_cluster[T](
    session: Session,
    ask: Callable[[Brokers, Evidence], T | None],
    show: Callable[[T], None],
    *,
    as_json: bool,
) -> NoReturn:
    """Show what `ask` returns, and what is wrong with the nodes, until Ctrl-C.

    Raises ClientError. An outage ends the command only if the cluster has never answered.
    """
    from raftlog.clients.admin.poller import ClusterPoller

    with only_printing(), ClusterPoller(session, asks_health=True) as poller:
        while True:
            evidence = poller.poll()
            problems: list[str] = []
            found = None
            with _outage_to(problems.append):
                found = ask(poller.brokers, evidence) if evidence.answering else None
            problem = evidence.problem or next(iter(problems), None)
            if not as_json:
                clear_screen()
                print_text(f"{time.strftime('%H:%M:%S')} {problem or ''}".rstrip())
            elif problem is not None:
                print_warning(f"warning: {problem}")
            if found is not None:
                with _outage_to(print_warning):  # An answer may have the error of one topic.
                    show(found)
            if not (as_json or sys.stdout.isatty()):
                print_text()
            sys.stdout.flush()
            time.sleep(PAUSE_S)
