"""Applies a topic's config to the batches of clients: compression, timestamps and keys.

To *open* a batch means to decompress it and check each record. That is expensive, so the broker
opens a batch only in these cases:

- The topic has another compression than the batch.
- The batch's largest timestamp is out of bounds. The error must name the records.
- The batch's largest timestamp is before that of its first record. The header must be corrected.
- The topic is compacted, or limits how old timestamps may be.

Source: KIP-280 (keys), KIP-32, KIP-937 (timestamps), KIP-390 (levels), KIP-467 (errors of single
records).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from raftlog.config.topic import TopicConfig
from raftlog.environment import Buffer
from raftlog.errors import CorruptMessage, InvalidRecord, InvalidTimestamp, MessageTooLarge
from raftlog.protocol.batches import (
    COMPRESSION_MASK,
    HEADER_BYTES,
    LOG_APPEND_TIME,
    BatchHeader,
    build_batch,
    peek,
    validate,
)
from raftlog.protocol.compression import Compression, compress, decompress_bounded
from raftlog.protocol.partial_batches import (
    RecordSummary,
    largest_timestamp_ms,
    out_of_range,
    summarize_records,
    without_key,
)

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
# In the response for one batch, which must not be larger than the request.
RECORD_ERRORS_MAX: Final = 1000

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

    def admit(self, records: Buffer, now_ms: int) -> Buffer | UnopenedBatch:
        """Return a client's records in the form in which they are to be appended.

        Nearly always, the header shows that they can stay as they are. A batch that is too large to
        open on the event loop is returned as an `UnopenedBatch`.

        `now_ms` is wall time. Raises as `validate` and `open`.
        """
        attributes, base_timestamp_ms, max_timestamp_ms = peek(records)
        if self.is_closed(attributes, base_timestamp_ms, max_timestamp_ms, now_ms):
            return records
        headers = validate(records, batch_bytes_max=self.message_bytes_max)
        if len(headers) > 1:
            raise InvalidRecord(f"{len(headers)} record batches where one is expected")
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
            InvalidTimestamp, InvalidRecord: With the errors of single records.
            MessageTooLarge: Also if the batch is too large only after its conversion.
        """
        if header.attributes & LOG_APPEND_TIME:
            raise InvalidTimestamp("Producer should not set timestamp type to LogAppendTime.")
        try:
            bound = self.content_bytes_max if content_bytes_max is None else content_bytes_max
            content = decompress_bounded(
                memoryview(batch)[HEADER_BYTES:], header.compression, size_bytes_max=bound
            )
            records = summarize_records(content, header)
        except CorruptMessage as error:
            # Not retriable: the CRC was right, so the producer wrote it like this.
            raise InvalidRecord(str(error)) from None
        self._check_records(records, now_ms)

        corrected = header._replace(max_timestamp_ms=largest_timestamp_ms(records))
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

    def _check_records(self, records: Sequence[RecordSummary], now_ms: int) -> None:
        oldest_ms = now_ms - self._before_ms_max
        newest_ms = min(now_ms + self._after_ms_max, INT64_MAX)
        if self._is_compacted:
            keyless = without_key(records)
            if keyless:
                message = "Compacted topic cannot accept message without key"
                raise InvalidRecord(
                    f"{message} ({len(keyless)} of {len(records)} records)",
                    record_errors=[(index, message) for index in keyless[:RECORD_ERRORS_MAX]],
                )
        outside = out_of_range(records, oldest_ms=oldest_ms, newest_ms=newest_ms)
        if outside:
            bounds = f"The timestamp should be within [{oldest_ms}, {newest_ms}]"
            raise InvalidTimestamp(
                f"One or more records have been rejected due to invalid timestamp ({len(outside)} "
                f"of {len(records)}). {bounds}",
                record_errors=[
                    (
                        index,
                        (
                            f"Timestamp {timestamp_ms} of message with offset {index} is out of "
                            f"range. {bounds}"
                        ),
                    )
                    for index, timestamp_ms in outside[:RECORD_ERRORS_MAX]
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
