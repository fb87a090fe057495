"""Any Kafka cluster as a target."""

from __future__ import annotations

from raftlog.client.session import Session

from .options import MirrorOptions
from .target import Target


def NewOffsets(session: Session, options: MirrorOptions, *, source_id: str) -> Target:  # noqa: N802
    raise NotImplementedError
