"""The transactional writer works with each version of librdkafka that the package allows."""

from __future__ import annotations

from unittest.mock import MagicMock

import pytest

from raftlog.jobs.runtime.writer import TransactionalWriter


@pytest.mark.parametrize(("version", "strategy"), [(0x020601FF, None), (0x020A00FF, "none")])
def test_it_gives_only_known_settings(
    monkeypatch: pytest.MonkeyPatch, version: int, strategy: str | None
) -> None:
    monkeypatch.setattr("confluent_kafka.libversion", lambda: ("", version))
    monkeypatch.setattr(TransactionalWriter, "look_up", lambda *_: None)
    session = MagicMock()
    TransactionalWriter(session, "job", ["orders"])
    assert session.producer.call_args.kwargs.get("metadata.recovery.strategy") == strategy
