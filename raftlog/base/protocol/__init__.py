"""Encodes and decodes Kafka's wire protocol and record formats, without I/O.

Start with messages.py for API messages, and with batches.py for records. The message schemas come
from the library kio.

API messages
    messages.py           encodes and decodes a message of any API
    frames.py             splits a byte stream into messages
    headers.py            the headers of requests and responses
    apis.py               the supported versions of each API
    produce.py            Produce, written by hand for speed
    produce_templates.py  the same for the requests of a known producer
    lone_produce.py       the same for a client's request with one batch
    fetch.py              Fetch, written by hand for speed
    replica_fetch.py      the Fetch request of a follower
    schemas.py            builds readers and writers from kio's schemas
    schema_modules.py     loads those schemas quickly
    schema_index.py       finds the schema of a message: raftlog's own, or kio's
    share_offset_schemas.py   the whole state of a share partition, for mirrors
    share_failure_schemas.py  why a job has failed, and claims of locks
    commit_failure_schema.py  commits that say the same for an ordered worker
    heartbeat_schema.py   responses to heartbeats that ask for reports
    streams_heartbeat_schema.py  defaults that kio's StreamsGroupHeartbeat lacks

Record batches
    batches.py            reads, validates and writes batches
    aborts.py             tells which fetched batches are markers, or were aborted
    partial_batches.py    compacts batches without decoding whole records
    record_keys.py        the loops of compaction: reads keys, and copies records
    record_scan.py        validates the records of a produced batch
    record_fields.py      reads varints, and the fields of many records at a time
    produced_content.py   decompresses a produced batch by Kafka's rules
    control_records.py    transaction markers, and the control records of the metadata log
    compression.py        gzip, snappy, lz4 and zstd
    codec_calls.py        hands the large calls of codecs to a thread
    checksum.py           CRC-32C

Building blocks
    primitives.py         varints, strings, tagged fields and UUIDs
    structures.py         reads and writes a structure, given its fields
    declarations.py       declares the record types of the metadata log and of internal topics
    long_records.py       reads and writes such a record in steps, if it has long arrays

Smaller formats and constants
    consumer_protocol.py  subscriptions and assignments in classic groups
    letter_headers.py     the headers of a dead letter
    error_phrases.py      the words in error messages that the tools rely on
    node_clients.py       the client ids by which nodes recognise each other
    principals.py         the principal of a request
    acls.py, quotas.py    the values in ACLs and client quotas
    lost_schemas.py       the record in `_schemas` that marks a loss

raftlog's private requests
    log_ends.py           a broker reports its log ends to the controller
    election_preview.py   asks which replica an unclean election would elect
    repair_requests.py    checks and repairs replicas
    links.py              brokers probe each other, and report their progress
    history.py            reads the metadata log as events, and has their type
    history_text.py       the words for who has changed what
    clocks.py             nodes compare their clocks

Hidden broker configs, through which the tools query a broker
    json_report.py        the base of the reports
    health_limits.py      the limits that the doctor and the alert rules share
    health_report.py      hung disks, unreachable leaders and failed compactions
    work_report.py        the progress and the last exceptions of a group's workers
    log_report.py         the segments of a replica, and when its records have arrived
    aside_report.py       set-aside records
    scrub_report.py       damage and repairs
    archive_report.py     the state of the archive
    archive_questions.py  questions and orders about the archive
"""

import raftlog.base.errors  # noqa: F401  # It loads kio without hypothesis.
