"""Retries do not forget that an earlier attempt may have made a change."""

from __future__ import annotations

import pytest

from raftlog.base.codes import Code
from raftlog.base.ids import TopicPartition
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, LoginRefused, NoAnswer, Refused
from raftlog.clients.connection.session import Session
from raftlog.clients.connection.unknown_outcomes import is_outcome_unknown, with_unknown_outcome


@pytest.mark.parametrize("is_sent", [False, True])
@pytest.mark.parametrize(
    ("last", "is_answer"),
    [
        (LoginRefused("the new password is in use"), False),
        (ClientError("broker 2 is not available"), False),
        (Refused(Code.NON_EMPTY_GROUP, "it has members"), True),
    ],
)
def test_only_an_answer_ends_the_doubt(
    monkeypatch: pytest.MonkeyPatch, last: ClientError, *, is_answer: bool, is_sent: bool
) -> None:
    silence = NoAnswer("no answer")
    attempts = [
        with_unknown_outcome(silence) if is_sent else silence,
        Refused(Code.LEADER_NOT_AVAILABLE, "no leader"),
        last,
    ]
    errors = iter(attempts * 2)

    def fail() -> None:
        raise next(errors)

    brokers = Brokers(Session("127.0.0.1:1", timeout_s=60))  # No request is sent.
    with pytest.raises(type(last)) as caught:
        brokers.retry(fail)
    key = TopicPartition("orders", 0)
    monkeypatch.setattr(brokers, "leaders", lambda _topics: {key: 1})
    outcomes = brokers.ask_leaders([key], lambda *_: {key: next(errors)})

    for error in (caught.value, outcomes[key]):
        assert is_outcome_unknown(error) == (is_sent and not is_answer)
