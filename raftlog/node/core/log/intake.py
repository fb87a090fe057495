"""Applies a topic's config to the batches of clients: compression, timestamps and keys.

To *validate* a batch means to decompress it and check each record. batch_validation.py does the
work. Every batch is validated, unless `log.validate.all.batches` is false. Then it is still
*required* in these cases:

- The topic has another compression than the batch.
- The batch's largest timestamp is out of bounds. The error must name the records.
- The batch's largest timestamp is before that of its first record. The header must be corrected.
- The topic is compacted, or limits how old timestamps or how large decompressed records may be.

Source: KIP-280 (keys), KIP-32, KIP-937 (timestamps), KIP-390 (levels), KIP-467 (errors of single
records).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from raftlog.base.config.node import RECORD_BYTES_MAX
from raftlog.base.config.topic import TopicConfig
from raftlog.base.environment import Buffer
from raftlog.base.errors import InvalidRecord, InvalidTimestamp
from raftlog.base.protocol.batches import (
    COMPRESSION_MASK,
    LOG_APPEND_TIME,
    BatchHeader,
    peek,
    validate,
)
from raftlog.base.protocol.compression import Compression
from raftlog.base.protocol.record_scan import BEYOND, STEP_ITEMS, RecordScan, skip_usual_records

# The largest size of a decompressed batch, as a multiple of `max.message.bytes`. This protects
# against decompression bombs.
DECOMPRESSED_TO_MESSAGE_MAX: Final = 32
# A stored batch may always decompress to this size, because the setting may have been lowered.
STORED_CONTENT_BYTES_MAX: Final = 32 * 1024 * 1024

# For `usual_header_count`. Compiled code computes quickly with numbers of this size.
_USUAL_DELTA_MS_MAX: Final = 2**60

INT64_MAX: Final = 2**63 - 1  # As a limit, this means "unlimited".
# A limit for future timestamps that no batch can meet, so that every batch is validated.
ALWAYS: Final = -(2**65)

# Kafka's default level means the fast compressor, every other one the thorough.
_LZ4_FASTEST_LEVEL: Final = 9
_LZ4_THOROUGH_LEVELS: Final = (3, 12)  # The lowest and the highest level of the library.
_CODECS: Final[Mapping[str, Compression]] = {
    "uncompressed": Compression.NONE,
    "gzip": Compression.GZIP,
    "snappy": Compression.SNAPPY,
    "lz4": Compression.LZ4,
    "zstd": Compression.ZSTD,
}


class Intake:
    """The rules of one topic configuration. Immutable."""

    def __init__(self, config: TopicConfig) -> None:
        is_stamped = config.message_timestamp_type == "LogAppendTime"
        # The largest batch that the log may append unchanged. With LogAppendTime there is none,
        # because the log writes its own time into each batch. A mirror topic takes none at all.
        self.is_mirror = bool(config.mirror_source)
        self.unchanged_bytes_max = min(config.max_message_bytes, config.segment_bytes)
        if is_stamped or self.is_mirror:
            self.unchanged_bytes_max = 0
        self.segment_bytes = config.segment_bytes
        self._before_ms_max = INT64_MAX if is_stamped else config.message_timestamp_before_max_ms
        self._after_ms_max = INT64_MAX if is_stamped else config.message_timestamp_after_max_ms
        self._usual_before_ms_max = min(self._before_ms_max, _USUAL_DELTA_MS_MAX)
        self._usual_after_ms_max = min(self._after_ms_max, _USUAL_DELTA_MS_MAX)
        # None: as the producer sent it.
        self.codec: Compression | None = _CODECS.get(config.compression_type)
        self.level = _level(self.codec, config)
        self._is_compacted = "compact" in config.cleanup_policy
        # A batch stays closed if its attributes and its largest timestamp match these: the cheapest
        # check for each append.
        self._attributes_mask = (
            LOG_APPEND_TIME if self.codec is None else LOG_APPEND_TIME | COMPRESSION_MASK
        )
        self._attributes = 0 if self.codec is None else int(self.codec)
        self._record_bytes_max = config.max_decompressed_message_bytes  # In compressed batches.
        has_record_rules = (
            self._is_compacted
            or self._before_ms_max != INT64_MAX
            or self._record_bytes_max < RECORD_BYTES_MAX
        )
        self._ahead_ms_max = ALWAYS if has_record_rules else self._after_ms_max
        self.message_bytes_max = config.max_message_bytes
        self.content_bytes_max = config.max_message_bytes * DECOMPRESSED_TO_MESSAGE_MAX

    def is_closed(
        self, attributes: int, base_timestamp_ms: int, max_timestamp_ms: int, now_ms: int
    ) -> bool:
        """Return True if a batch with these header fields can be appended without validation."""
        if max_timestamp_ms < base_timestamp_ms:  # sarama left the field at -1 until 2025.
            return False
        return (
            attributes & self._attributes_mask == self._attributes
            and max_timestamp_ms - now_ms <= self._ahead_ms_max
        )

    def usual_header_count(
        self,
        content: bytes,
        start: int,
        record_count: int,
        attributes: int,
        base_timestamp_ms: int,
        max_timestamp_ms: int,
        now_ms: int,
    ) -> int:
        """Return the number of record headers if a small batch is plainly right as it is, else -1.

        This is the fast path of `BatchValidation`, which also says what is wrong. The decompressed
        records begin at `start`.
        """
        if record_count > STEP_ITEMS:
            return -1
        if attributes & self._attributes_mask != self._attributes:
            return -1
        age_ms = now_ms - base_timestamp_ms
        end, index, header_count, largest_delta_ms = skip_usual_records(
            content,
            start,
            0,
            record_count,
            self._is_compacted,
            age_ms - self._usual_before_ms_max,
            age_ms + self._usual_after_ms_max,
        )
        if index != record_count or end != len(content):
            return -1
        if end > self._record_bytes_max and attributes & COMPRESSION_MASK:
            return -1
        if base_timestamp_ms + largest_delta_ms != max_timestamp_ms:
            return -1
        return header_count

    def admit(self, records: Buffer, now_ms: int, validates_all: bool) -> Buffer | UnvalidatedBatch:
        """Return a copy of a client's batch to validate, or `records` if they need no validation.

        `now_ms` is wall time. Raises as `validate`.
        """
        attributes, base_timestamp_ms, max_timestamp_ms = peek(records)
        is_closed = self.is_closed(attributes, base_timestamp_ms, max_timestamp_ms, now_ms)
        if is_closed and not validates_all:
            return records
        headers = validate(records, batch_bytes_max=self.message_bytes_max)
        if len(headers) > 1:
            raise InvalidRecord(f"{len(headers)} record batches where one is expected")
        return UnvalidatedBatch(self, bytes(records), headers[0], now_ms, not is_closed)

    def scan(self, header: BatchHeader, content: bytes, start: int, now_ms: int) -> RecordScan:
        """Return the scan of the decompressed records from `start` on, for `check_records`."""
        oldest_ms, newest_ms = self._time_bounds_ms(now_ms)
        return RecordScan(
            header,
            content,
            start=start,
            needs_keys=self._is_compacted,
            oldest_ms=oldest_ms,
            newest_ms=newest_ms,
            record_bytes_max=self._record_bytes_max if header.compression else BEYOND,
        )

    def _time_bounds_ms(self, now_ms: int) -> tuple[int, int]:
        return now_ms - self._before_ms_max, min(now_ms + self._after_ms_max, INT64_MAX)

    def check_records(self, scan: RecordScan, now_ms: int) -> None:
        """Raise InvalidRecord or InvalidTimestamp if a scan found records that break the rules."""
        count = scan.header.record_count
        if scan.keyless:
            message = "Compacted topic cannot accept message without key"
            raise InvalidRecord(
                f"{message} ({scan.keyless_count} of {count} records)",
                record_errors=[(index, message) for index in scan.keyless],
            )
        if scan.out_of_range:
            oldest_ms, newest_ms = self._time_bounds_ms(now_ms)
            bounds = f"The timestamp should be within [{oldest_ms}, {newest_ms}]"
            raise InvalidTimestamp(
                "One or more records have been rejected due to invalid timestamp "
                f"({scan.out_of_range_count} of {count}). {bounds}",
                record_errors=[
                    (
                        index,
                        (
                            f"Timestamp {timestamp_ms} of message with offset {index} is out of "
                            f"range. {bounds}"
                        ),
                    )
                    for index, timestamp_ms in scan.out_of_range
                ],
            )


class UnvalidatedBatch(NamedTuple):
    """A copy of a client's batch that is to be validated."""

    # `Intake` must be defined above this class, or the compiled module crashes here.
    intake: Intake
    batch: bytes
    header: BatchHeader
    now_ms: int
    is_required: bool


def _level(codec: Compression | None, config: TopicConfig) -> int | None:
    """Return the configured compression level, on the scale of the codec's library."""
    match codec:
        case Compression.GZIP:
            return config.compression_gzip_level
        case Compression.ZSTD:
            return config.compression_zstd_level
        case Compression.LZ4:
            level = config.compression_lz4_level
            lowest, highest = _LZ4_THOROUGH_LEVELS
            return 0 if level == _LZ4_FASTEST_LEVEL else min(max(level, lowest), highest)
    return None
