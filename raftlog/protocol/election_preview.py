"""The private request that asks the active controller whom an unclean election would elect.

Only the controller has the brokers' reports, so a client can't work that out. The request changes
nothing. Brokers forward it, but do not advertise it.
"""

# Without `from __future__ import annotations`: the types of the fields are read.

from dataclasses import field
from typing import ClassVar, Final

from raftlog.protocol.schema_modules import fields_only

VERSION: Final = 0


@fields_only
class AskedTopic:
    __flexible__: ClassVar[bool] = True
    topic: str = field(metadata={"kafka_type": "string"})
    partitions: tuple[int, ...] = field(metadata={"kafka_type": "int32"})


@fields_only
class PreviewElectionsRequest:
    __flexible__: ClassVar[bool] = True
    topic_partitions: tuple[AskedTopic, ...]  # As in ElectLeaders.


@fields_only
class Winner:
    __flexible__: ClassVar[bool] = True
    topic: str = field(metadata={"kafka_type": "string"})
    partition_index: int = field(metadata={"kafka_type": "int32"})
    broker_id: int = field(metadata={"kafka_type": "int32"})


@fields_only
class PreviewElectionsResponse:
    __flexible__: ClassVar[bool] = True
    error_code: int = field(metadata={"kafka_type": "error_code"})
    winners: tuple[Winner, ...]  # A partition is left out if there would be no election.
