"""The messages between the archive coordinator and the brokers while a restore point is recorded.

They travel in DescribeConfigs, like a broker's reports to `raftlog doctor`. The `Question` is
encoded as the name of a config. The `StepAnswer` is MessagePack in Base64, split over as many
values as it needs.
"""

from __future__ import annotations

import base64
import enum
from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec import Struct

from raftlog.base.ids import Offset
from raftlog.base.protocol.archive_report import RESTORE_POINT_CONFIG_PREFIX
from raftlog.node.core.archive.restore_points import Cut, RestorePointId

VALUE_CHARACTERS_MAX: Final = 30_000  # A string of the protocol has at most 32,767 bytes.


class Step(enum.Enum):
    # Learn the oldest and the newest restore point, and say whether another one is needed.
    LOOK = "look"
    PAUSE = "pause"  # Hold back commits, and wait for the markers of earlier ones.
    REFERENCES = "references"  # Note the start offsets, and the ends of the groups' logs.
    RECORDS = "records"  # Note the ends of all other logs, except for the schemas.
    RESUME = "resume"  # Note the ends of the schemas, let commits continue, and begin to upload.
    COLLECT = "collect"  # Return the cuts, once the archive has their records.
    CANCEL = "cancel"
    REQUEST = "request"  # To the coordinator: record a restore point now, if anything has changed.
    OUTCOME = "outcome"  # To the coordinator: report the result of a REQUEST.


class Question(Struct, frozen=True, omit_defaults=True):
    step: Step
    # The one that is being recorded. With LOOK: the newest one.
    moment: RestorePointId | None = None
    oldest: RestorePointId | None = None  # Only with LOOK.
    look_number: int = 0  # Only with OUTCOME: the number from the answer to REQUEST.
    metadata_offset: Offset = 0  # Only with COLLECT: the offset of the restore point's metadata.

    def encode(self) -> str:
        return RESTORE_POINT_CONFIG_PREFIX + msgspec.json.encode(self).decode()

    @classmethod
    def decode(cls, name: str) -> Question:
        """Raises ValueError."""
        try:
            return msgspec.json.decode(name.removeprefix(RESTORE_POINT_CONFIG_PREFIX), type=cls)
        except (msgspec.DecodeError, RecursionError) as error:
            raise ValueError(f"it is not a step of a restore point: {error}") from None


class StepAnswer(Struct, frozen=True, kw_only=True, omit_defaults=True):
    metadata_offset: Offset = 0  # How far the broker knows the metadata.
    waiting_ms: int = 0  # To LOOK: for how long changes have waited for a restore point.
    obstacle: str = ""  # Why this restore point can't be completed.
    holder: str = ""  # To COLLECT and OUTCOME: what the broker is still waiting for.
    cuts: list[Cut] = []
    look_number: int = 0  # To REQUEST: the coordinator's next LOOK, which will serve the request.

    def encode(self) -> list[str]:
        text = base64.b64encode(msgspec.msgpack.encode(self)).decode()
        starts = range(0, len(text), VALUE_CHARACTERS_MAX)
        return [text[start : start + VALUE_CHARACTERS_MAX] for start in starts]

    @classmethod
    def decode(cls, values: Iterable[str]) -> StepAnswer:
        """Raises ValueError."""
        try:
            return msgspec.msgpack.decode(base64.b64decode("".join(values)), type=cls)
        except (msgspec.DecodeError, RecursionError) as error:
            raise ValueError(f"it has not answered the step of a restore point: {error}") from None
