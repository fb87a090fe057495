"""The transactional writer works with old and new versions of confluent-kafka."""

from __future__ import annotations

from unittest.mock import MagicMock

import pytest

from raftlog.pipelines.jobs.runtime.writer import TransactionalWriter


@pytest.mark.parametrize(
    ("version", "strategy"),
    [(("2.6.1", 0x020601FF), None), (("2.10.0", 0x020A00FF), "none")],
)
def test_it_gives_only_known_settings(
    monkeypatch: pytest.MonkeyPatch, version: object, strategy: str | None
) -> None:
    monkeypatch.setattr("confluent_kafka.libversion", lambda: version)
    monkeypatch.setattr(TransactionalWriter, "look_up", lambda *_: None)
    open_producer = MagicMock()
    monkeypatch.setattr("raftlog.pipelines.jobs.runtime.writer.open_producer", open_producer)
    TransactionalWriter(MagicMock(), "job", ["orders"])
    _, settings = open_producer.call_args.args
    assert settings.get("metadata.recovery.strategy") == strategy
