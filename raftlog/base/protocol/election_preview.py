"""The private request that asks the controller which replica an unclean election would elect.

A client can't compute that, because only the active controller has the brokers' log reports. The
request changes nothing. Brokers forward it, but do not advertise it.
"""

# Do not add `from __future__ import annotations`: the field types are read at run time.

from dataclasses import field
from typing import ClassVar, Final

from raftlog.base.protocol.schema_modules import fields_only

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
