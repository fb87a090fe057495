"""The state of share partitions on their leader, without I/O. Source: KIP-932.

records_in_flight.py  which member has acquired which records, and their acknowledgements.
                      Start here
spans.py              a compact map from ranges of offsets to values
decoded_batch.py      cuts a few records out of a large batch
sessions.py           share sessions: the partitions that a member fetches
"""
