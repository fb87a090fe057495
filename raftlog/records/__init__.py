"""Reading and sending records, for `Admin`, the commands and the console.

Nothing here prints: problems go to callbacks.

admin.py        start here: `Admin.produce` and `Admin.consume`          record.py       their public `Record`
producing.py    the steps of `Admin.produce` and `raftlog produce`
consuming.py    the steps of `Admin.consume` and `raftlog consume`

Sending
sender.py       sends and counts, also in transactions                   producers.py    the settings of librdkafka
input.py        the lines of a file, and how they become records         rejects.py      the file of refused lines
record_file.py  `RecordFile`, which gives such a file to `Admin`
source_partitions.py       gives a copy the partitions of its original              delivery_problems.py    why records were not delivered
placement.py    keeps the partitions of a table's rows                   partitioners.py    how keys choose partitions
ignored_properties.py    warns of client properties without an effect

Reading
reader.py       reads, alone or in a group                               share_reader.py    reads in a share group
ranges.py       the offsets between which to read                        windows.py      steps through a partition
fetcher.py      fetches from the leaders, in a fetch_session.py          share_fetcher.py   acquires and acknowledges records
membership.py   joins a group and commits, with librdkafka               share_membership.py    joins a share group
leaders.py      knows the leaders                                        acquired.py     what to acknowledge
unpacking.py    turns one batch at a time into records                   old_formats.py  messages from before Kafka 0.11
batch_order.py  finds damaged offsets and lengths in headers             stalls.py       finds partitions that get no records
broker_threads.py        a connection and a thread for each broker                filters.py      selects records
single_fetch.py     reads a few records for the console                      open_readers.py closes iterators at the exit

Text
lines.py         records from and to lines, JSON and CSV                  csv_output.py   records as rows
declared_types.py    parses --types                                      typed_cells.py  gives these types to the cells of a CSV

Schemas
registry_access.py    finds a schema registry                            registry.py     its client
conversion.py         converts whole records                             round_trip_checks.py  finds what a copy would change
codec.py              the one codec for Avro, Protobuf and JSON Schema   formats/        each format

The codec's rule: a valid record that is decoded and encoded again is the same value of the same
type. Any other record is refused with the reason.
"""
