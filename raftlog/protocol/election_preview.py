"""The private request that asks the active controller whom an unclean election would elect.

Only the controller has the brokers' reports, so a client can't work that out. The request changes
nothing. Brokers forward it, but do not advertise it.
"""

# Without `from __future__ import annotations`: the types of the fields are read.

from dataclasses import dataclass, field
from typing import ClassVar, Final

VERSION: Final = 0


@dataclass(frozen=True, kw_only=True)
class AskedTopic:
    __flexible__: ClassVar[bool] = True
    topic: str = field(metadata={"kafka_type": "string"})
    partitions: tuple[int, ...] = field(metadata={"kafka_type": "int32"})


@dataclass(frozen=True, kw_only=True)
class PreviewElectionsRequest:
    __flexible__: ClassVar[bool] = True
    topic_partitions: tuple[AskedTopic, ...]  # As in ElectLeaders.


@dataclass(frozen=True, kw_only=True)
class Winner:
    __flexible__: ClassVar[bool] = True
    topic: str = field(metadata={"kafka_type": "string"})
    partition_index: int = field(metadata={"kafka_type": "int32"})
    broker_id: int = field(metadata={"kafka_type": "int32"})


@dataclass(frozen=True, kw_only=True)
class PreviewElectionsResponse:
    __flexible__: ClassVar[bool] = True
    error_code: int = field(metadata={"kafka_type": "error_code"})
    winners: tuple[Winner, ...]  # A partition is left out if there would be no election.
