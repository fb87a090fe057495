"""Validates one produced batch in steps: decompresses it, checks its records, and converts it.

intake.py has the rules, and decides which batches are validated.
"""

from __future__ import annotations

from raftlog.base.errors import InvalidTimestamp, MessageTooLarge
from raftlog.base.protocol.batches import HEADER_BYTES, LOG_APPEND_TIME, build_batch
from raftlog.base.protocol.codec_calls import (
    DECOMPRESSED_INLINE_BYTES_MAX,
    CodecCall,
    Steps,
    compressing,
    decompressing,
)
from raftlog.base.protocol.compression import Compression
from raftlog.base.protocol.produced_content import produced_content
from raftlog.base.protocol.record_scan import RecordScan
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
        self.item_count = 0  # See `RecordScan.item_count`.
        self.content_bytes = 0  # Decompressed.
        self.compressed_bytes = 0  # The size of the content, if the steps compress it again.
        self._scan: RecordScan | None = None  # While the records are checked.

    def drop_content(self, *, is_huge: bool) -> CodecCall[None] | None:
        """Free the memory of the decompressed records, if the steps are checking them.

        Return the call that brings them back. Its `result` must be taken before the next step.
        """
        scan = self._scan
        _, batch, header, _, _ = self.unvalidated
        if scan is None or not header.compression:
            return None
        scan.content = b""

        def decompress_again() -> None:
            scan.content, _ = produced_content(header, batch, size_bytes_max=self.content_bytes)

        return CodecCall(decompress_again, is_huge=is_huge)

    def _validate(self) -> Steps[bytes]:
        intake, batch, header, _, _ = self.unvalidated
        if header.attributes & LOG_APPEND_TIME:
            raise InvalidTimestamp("Producer should not set timestamp type to LogAppendTime.")

        scan, has_flawed_framing = yield from self._open()
        yield from self._check(scan)

        codec = Compression(header.compression) if intake.codec is None else intake.codec
        if codec != header.compression or has_flawed_framing:
            content = scan.content if header.compression else batch[HEADER_BYTES:]
            self.compressed_bytes = len(content)
            payload = yield from compressing(content, codec, level=intake.level)
        elif scan.largest_ms != header.max_timestamp_ms:
            payload = batch[HEADER_BYTES:]
        else:
            return batch
        if HEADER_BYTES + len(payload) > intake.message_bytes_max:
            raise MessageTooLarge(
                f"the record batch takes {HEADER_BYTES + len(payload)} bytes as "
                f"{codec.name.lower()}: more than max.message.bytes {intake.message_bytes_max}"
            )
        corrected = header._replace(max_timestamp_ms=scan.largest_ms)
        return build_batch(corrected, payload, compression=codec)

    def _open(self) -> Steps[tuple[RecordScan, bool]]:
        """Return a scan of the records, and whether their framing has a flaw."""
        intake, batch, header, now_ms, is_required = self.unvalidated
        if not header.compression:
            # The records are read in place, because many large batches may wait for steps.
            return intake.scan(header, batch, HEADER_BYTES, now_ms), False
        size_bytes_max = intake.content_bytes_max
        if not is_required:
            size_bytes_max = max(size_bytes_max, STORED_CONTENT_BYTES_MAX)
        self.content_bytes = DECOMPRESSED_INLINE_BYTES_MAX  # A failed trial may write this much.
        content, has_flawed_framing = yield from decompressing(
            produced_content, header, batch, size_bytes_max=size_bytes_max
        )
        self.content_bytes = len(content)
        return intake.scan(header, content, 0, now_ms), has_flawed_framing

    def _check(self, scan: RecordScan) -> Steps[None]:
        self._scan = scan
        try:
            while scan.step():
                self.item_count = scan.item_count
                yield None
        finally:
            self.item_count = scan.item_count
            self._scan = None
        self.unvalidated.intake.check_records(scan, self.unvalidated.now_ms)
