"""Applies a topic's config to the batches of clients: compression, timestamps and keys.

To *open* a batch means to decompress it and check each record. That is expensive, so the broker
opens a batch only in these cases:

- The topic has another compression than the batch.
- The batch's largest timestamp is out of bounds. The error must name the records.
- The batch's largest timestamp is before that of its first record. The header must be corrected.
- The topic is compacted, or limits how old timestamps may be.
- The batch is sampled: see sampling.py. It is then validated, but never changed.

Source: KIP-280 (keys), KIP-32, KIP-937 (timestamps), KIP-390 (levels), KIP-467 (errors of single
records).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from raftlog.config.topic import TopicConfig
from raftlog.environment import Buffer
from raftlog.errors import InvalidRecord, InvalidTimestamp, MessageTooLarge
from raftlog.protocol.batches import (
    COMPRESSION_MASK,
    HEADER_BYTES,
    LOG_APPEND_TIME,
    BatchHeader,
    build_batch,
    peek,
    validate,
)
from raftlog.protocol.compression import Compression, compress
from raftlog.protocol.produced_content import produced_content, scan_at_once
from raftlog.protocol.record_scan import UNBOUNDED_MS, RecordScan

# The largest size of a decompressed batch, as a multiple of `max.message.bytes`. This protects
# against decompression bombs.
DECOMPRESSED_TO_MESSAGE_MAX: Final = 32
# A stored batch may always decompress to this size, because the setting may have been lowered.
STORED_CONTENT_BYTES_MAX: Final = 32 * 1024 * 1024

# The largest batch that is opened on the event loop, as received and decompressed. gzip, the
# slowest codec at its default level, takes 0.7 ms for it.
OPENED_INLINE_BYTES_MAX: Final = 4 * 1024
OPENED_INLINE_CONTENT_BYTES_MAX: Final = 8 * 1024

INT64_MAX: Final = 2**63 - 1  # As a limit, this means "unlimited".
# A limit for future timestamps that no batch can meet, so that every batch is opened.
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
        # None: as the producer sent it.
        self._codec: Compression | None = _CODECS.get(config.compression_type)
        self._level = _level(self._codec, config)
        self._is_compacted = "compact" in config.cleanup_policy
        # A batch stays closed if its attributes and its largest timestamp match these: the cheapest
        # check for each append.
        self._attributes_mask = (
            LOG_APPEND_TIME if self._codec is None else LOG_APPEND_TIME | COMPRESSION_MASK
        )
        self._attributes = 0 if self._codec is None else int(self._codec)
        self._ahead_ms_max = (
            ALWAYS if self._is_compacted or self._before_ms_max != INT64_MAX else self._after_ms_max
        )
        self.message_bytes_max = config.max_message_bytes
        self.content_bytes_max = config.max_message_bytes * DECOMPRESSED_TO_MESSAGE_MAX

    def is_closed(
        self, attributes: int, base_timestamp_ms: int, max_timestamp_ms: int, now_ms: int
    ) -> bool:
        """Return True if a batch with these header fields can be appended without being opened."""
        if max_timestamp_ms < base_timestamp_ms:  # sarama left the field at -1 until 2025.
            return False
        return (
            attributes & self._attributes_mask == self._attributes
            and max_timestamp_ms - now_ms <= self._ahead_ms_max
        )

    def admit(
        self, records: Buffer, now_ms: int, is_sampled: bool = False
    ) -> Buffer | UnopenedBatch | SampledBatch:
        """Return a client's records in the form in which they are to be appended.

        Nearly always, the header shows that they can stay as they are. A batch that is too large to
        open on the event loop is returned as an `UnopenedBatch`. A batch that is to be opened only
        because it `is_sampled` is returned as a `SampledBatch`.

        `now_ms` is wall time. Raises as `validate` and `open`.
        """
        attributes, base_timestamp_ms, max_timestamp_ms = peek(records)
        is_closed = self.is_closed(attributes, base_timestamp_ms, max_timestamp_ms, now_ms)
        if is_closed and not is_sampled:
            return records
        headers = validate(records, batch_bytes_max=self.message_bytes_max)
        if len(headers) > 1:
            raise InvalidRecord(f"{len(headers)} record batches where one is expected")
        if is_closed:
            return SampledBatch(self, bytes(records), headers[0], now_ms)
        if len(records) <= OPENED_INLINE_BYTES_MAX:
            try:
                return self.open(
                    records,
                    headers[0],
                    now_ms=now_ms,
                    content_bytes_max=OPENED_INLINE_CONTENT_BYTES_MAX,
                )
            except MessageTooLarge:
                # Perhaps only the limit for the event loop was exceeded. `UnopenedBatch.open`
                # applies the topic's limit.
                pass
        return UnopenedBatch(self, bytes(records), headers[0], now_ms)

    def open(
        self,
        batch: Buffer,
        header: BatchHeader,
        *,
        now_ms: int,
        content_bytes_max: int | None = None,
    ) -> Buffer:
        """Check the records of a batch.

        Return the batch in the topic's compression, with the correct largest timestamp in its
        header. Offsets, producer and sequence do not change. `content_bytes_max` limits the size of
        the decompressed records.

        Raises:
            MalformedBatch: The records can't be read.
            InvalidTimestamp, InvalidRecord: With the errors of single records.
            MessageTooLarge: Also if the batch is too large only after its conversion.
        """
        if header.attributes & LOG_APPEND_TIME:
            raise InvalidTimestamp("Producer should not set timestamp type to LogAppendTime.")
        bound = self.content_bytes_max if content_bytes_max is None else content_bytes_max
        content = produced_content(header, batch, size_bytes_max=bound)
        oldest_ms, newest_ms = self._time_bounds_ms(now_ms)
        scan = RecordScan(
            header,
            is_exact=True,
            needs_keys=self._is_compacted,
            oldest_ms=oldest_ms,
            newest_ms=newest_ms,
        )
        scan_at_once(scan, content)
        self.check_records(scan, now_ms)

        corrected = header._replace(max_timestamp_ms=scan.largest_ms)
        if self._codec is None or header.compression == self._codec:
            if corrected.max_timestamp_ms == header.max_timestamp_ms:
                return batch
            return build_batch(
                corrected, bytes(batch[HEADER_BYTES:]), compression=Compression(header.compression)
            )
        converted = build_batch(
            corrected, compress(content, self._codec, level=self._level), compression=self._codec
        )
        if len(converted) > self.message_bytes_max:
            raise MessageTooLarge(
                f"the record batch takes {len(converted)} bytes as {self._codec.name.lower()}: "
                f"more than max.message.bytes {self.message_bytes_max}"
            )
        return converted

    def sample_scan(self, header: BatchHeader, now_ms: int) -> RecordScan:
        """Return the scan for a sampled batch. Its topic allows null keys and old timestamps."""
        newest_ms = UNBOUNDED_MS if self._after_ms_max == INT64_MAX else now_ms + self._after_ms_max
        return RecordScan(
            header, is_exact=False, needs_keys=False, oldest_ms=-UNBOUNDED_MS, newest_ms=newest_ms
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


class UnopenedBatch(NamedTuple):
    """A client's batch that must be opened, but is too large to open on the event loop."""

    # `Intake` must be defined above this class, or the compiled module crashes here.
    intake: Intake
    batch: bytes
    header: BatchHeader
    now_ms: int

    def open(self) -> Buffer:
        """Return the batch as it is to be appended.

        Any thread may call this. Raises as `Intake.open`.
        """
        return self.intake.open(self.batch, self.header, now_ms=self.now_ms)


class SampledBatch(NamedTuple):
    """A client's batch that may be appended as it is, once its records are validated."""

    intake: Intake
    batch: bytes
    header: BatchHeader
    now_ms: int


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
