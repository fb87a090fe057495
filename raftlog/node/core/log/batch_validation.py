"""Validates one produced batch in steps: decompresses it, checks its records, and converts it.

intake.py has the rules, and decides which batches are validated.
"""

from __future__ import annotations

from raftlog.base.errors import InvalidTimestamp, MessageTooLarge
from raftlog.base.protocol.batches import HEADER_BYTES, LOG_APPEND_TIME, build_batch
from raftlog.base.protocol.codec_calls import Steps, compressing, decompressing
from raftlog.base.protocol.compression import Compression
from raftlog.base.protocol.produced_content import produced_content
from raftlog.node.core.log.intake import STORED_CONTENT_BYTES_MAX, UnvalidatedBatch


class BatchValidation:
    """The work on one batch. `steps` returns the batch as it is to be appended.

    The batch gets the topic's compression, and the true largest timestamp in its header. It is
    compressed again if its framing has a flaw. Offsets, producer and sequence do not change.

    The steps raise:
        MalformedBatch: The records can't be read.
        InvalidTimestamp, InvalidRecord: With the errors of single records.
        MessageTooLarge: Also if the batch is too large only after its conversion.
    """

    def __init__(self, unvalidated: UnvalidatedBatch) -> None:
        self.unvalidated = unvalidated
        self.steps = self._validate()
        self.content_bytes = 0  # Decompressed.
        self.item_count = 0  # See `RecordScan.item_count`.

    def _validate(self) -> Steps[bytes]:
        intake, batch, header, _, is_required = self.unvalidated
        if header.attributes & LOG_APPEND_TIME:
            raise InvalidTimestamp("Producer should not set timestamp type to LogAppendTime.")

        # Uncompressed records are read in place, because many large batches may wait for steps.
        content = batch
        start = HEADER_BYTES
        has_flawed_framing = False
        if header.compression:
            size_bytes_max = intake.content_bytes_max
            if not is_required:
                size_bytes_max = max(size_bytes_max, STORED_CONTENT_BYTES_MAX)
            content, has_flawed_framing = yield from decompressing(
                produced_content, header, batch, size_bytes_max=size_bytes_max
            )
            start = 0
        largest_ms = yield from self._scan(content, start)

        codec = Compression(header.compression) if intake.codec is None else intake.codec
        if codec != header.compression or has_flawed_framing:
            payload = yield from compressing(content[start:], codec, level=intake.level)
        elif largest_ms != header.max_timestamp_ms:
            payload = batch[HEADER_BYTES:]
        else:
            return batch
        corrected = header._replace(max_timestamp_ms=largest_ms)
        converted = build_batch(corrected, payload, compression=codec)
        if len(converted) > intake.message_bytes_max:
            raise MessageTooLarge(
                f"the record batch takes {len(converted)} bytes as {codec.name.lower()}: "
                f"more than max.message.bytes {intake.message_bytes_max}"
            )
        return converted

    def _scan(self, content: bytes, start: int) -> Steps[int]:
        """Check the records, and return their largest timestamp."""
        intake, _, header, now_ms, _ = self.unvalidated
        self.content_bytes = len(content)
        scan = intake.scan(header, content, start, now_ms)
        try:
            while scan.step():
                self.item_count = scan.item_count
                yield None
        finally:
            self.item_count = scan.item_count
        intake.check_records(scan, now_ms)
        return scan.largest_ms
