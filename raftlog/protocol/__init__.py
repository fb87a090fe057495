"""From bytes to values and back. Nothing here opens a socket or a file.

messages.py       any API message: start here. schemas.py reads and writes it by kio's schemas,
                  apis.py lists keys and versions
newer.py, newer_schemas.py    the versions that kio lacks
schema_modules.py    loads all these schemas quickly
produce.py, fetch.py, replica_fetch.py    the same for the two busiest APIs, by hand
batches.py        record batches. partial_batches.py, compression.py and checksum.py do the rest for
                  them
control_records.py, lost_schemas.py, consumer_protocol.py, principals.py    smaller formats
aside_report.py, archive_report.py, health_report.py    what a broker tells `raftlog doctor`
repair_requests.py, scrub_report.py   our own requests that check and repair replicas; what a broker
                                      has found
archive_questions.py    what the commands ask a broker about its archive
log_ends.py       how the logs of replicas compare, and our own request that reports them
election_preview.py    our own request that asks whom an unclean election would elect
clocks.py         our own request with which nodes compare their clocks
declarations.py   how to declare a record type of an internal topic
structures.py, primitives.py    what all of these are made of
frames.py         messages in a stream of bytes
"""

import raftlog.errors  # noqa: F401  # It loads kio without hypothesis.
