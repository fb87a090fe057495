"""Stores who has asked for a decision, and finds that again in an entry of the metadata log.

A NoOpRecord with the tagged field `request` precedes the records of the decision. It is in the same
entry or metadata transaction as they are, so both are committed or neither is. Applying it changes
nothing, so no snapshot has it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from raftlog.base.ids import is_hidden_config
from raftlog.base.protocol.history_text import requester_text, user_of
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.image import MetadataImage

REQUEST_VERSION: Final = 1


class Requester(NamedTuple):
    """The client of a request, and the name of the request's API. All strings are bounded."""

    principal: str
    address: str
    client_id: str
    api: str
    # The request in words, if its change is not made of metadata records, as one of the voters is.
    note: str = ""

    def line(self, what: str) -> str:
        """Return the log line for a change that this client has made."""
        who = requester_text(
            user=user_of(self.principal), address=self.address, client_id=self.client_id
        )
        return f"{self.api} by {who}: {what}"


def is_worth_naming(requester: Requester, records: Sequence[r.MetadataRecord]) -> bool:
    """True unless the records change nothing, or only the notes that brokers keep in configs."""
    return bool(requester.note) or not all(
        isinstance(record, r.NoOpRecord)
        or (isinstance(record, r.ConfigRecord) and is_hidden_config(record.name))
        for record in records
    )


def with_requester(
    requester: Requester, records: Sequence[r.MetadataRecord]
) -> list[r.MetadataRecord]:
    """Return the records of a decision, after the record that names its client."""
    request = r.RecordRequest(
        version=REQUEST_VERSION, record_count=len(records), **requester._asdict()
    )
    return [r.NoOpRecord(request=request), *records]


def next_part(
    image: MetadataImage, records: Sequence[r.MetadataRecord], start: int
) -> tuple[int, Requester | None]:
    """Return where the records from `start` on stop having the same client, and that client.

    One entry can have the decisions of many clients, and the controller's own between them. `image`
    must have the records before `start`. The end is exclusive.
    """
    # A transaction takes effect with its last record, which may be many entries later.
    held = image.transaction or ()
    if len(held) > 1 and (request := _request_in(held[1])) is not None:
        ends = (
            index + 1
            for index in range(start, len(records))
            if isinstance(records[index], r.EndTransactionRecord | r.AbortTransactionRecord)
        )
        return next(ends, len(records)), _requester_of(request)

    if (request := _request_in(records[start])) is not None:
        return min(start + 1 + max(request.record_count, 0), len(records)), _requester_of(request)
    starts = (index for index in range(start, len(records)) if _request_in(records[index]))
    return next(starts, len(records)), None


def _request_in(record: r.MetadataRecord) -> r.RecordRequest | None:
    request = record.request if isinstance(record, r.NoOpRecord) else None
    return request if request is not None and request.version == REQUEST_VERSION else None


def _requester_of(request: r.RecordRequest) -> Requester:
    return Requester(*(getattr(request, name) for name in Requester._fields))
