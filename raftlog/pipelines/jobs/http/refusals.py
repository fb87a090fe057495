"""PURE: the error that becomes the answer to a request."""

from __future__ import annotations


class Refusal(Exception):
    """A request is not accepted.

    `reason` is one of a few fixed words, by which refusals are counted. The message appears in logs
    and in the job's status, so it never has a secret or a piece of the body.
    """

    def __init__(self, status: int, reason: str, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.reason = reason


class FailedLogin(Refusal):
    """The request has a token or a signature that is not valid. A stray request has neither."""


class LargeRecord(Exception):
    """Splitting has stopped at a record that exceeds its topic's limit, as last seen."""

    def __init__(self, number: int) -> None:
        self.number = number


def bad_body(message: str) -> Refusal:
    return Refusal(400, "body", message)


def too_large(message: str) -> Refusal:
    return Refusal(413, "size", message)
