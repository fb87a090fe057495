"""Keeps the secrets in a handler's errors out of the worker's log and its traces."""

from __future__ import annotations

import logging
import traceback

from raftlog.base.text.passwords import without_secrets
from raftlog.base.text.stored_errors import without_secrets_of


class Redacted(Exception):
    """Stands for an error that has a secret. Its text is the traceback of that error without it."""


def public_error(error: BaseException) -> BaseException:
    """Return the error itself, unless it or one of its causes has a secret."""
    text = "".join(traceback.format_exception(error)).rstrip()
    public = without_secrets_of(error, text)
    return error if public == text else Redacted(public)


def redact_event(event: logging.LogRecord) -> bool:
    """A filter for a logger, so that no handler of the program gets a secret."""
    message = event.getMessage()
    arguments = event.args if isinstance(event.args, tuple) else ()
    quoted = next((each for each in arguments if isinstance(each, BaseException)), None)
    public = without_secrets(message) if quoted is None else without_secrets_of(quoted, message)
    if public != message:
        event.msg = public
        event.args = ()
    if event.exc_info and (error := event.exc_info[1]) is not None:
        shown = public_error(error)
        if shown is not error:
            event.exc_info = (Redacted, shown, None)
    return True
