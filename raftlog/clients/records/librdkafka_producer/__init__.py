"""Sends records to a topic with librdkafka. Start in sender.py.

It takes files, generators, long lists and transactions. The jobs and shared_producer/ use its
helpers, too.

sender.py              sends records and counts the results, also in transactions
file_check.py          reads a whole file before its first record is sent
expiry.py              refuses an import that is older than the retention, and warns other writers
topics.py              what a writer knows of a topic, and which records it would refuse
producers.py           creates librdkafka's producer
connection_watch.py    frees that producer from a broker whose machine has vanished
transaction_calls.py   waits for librdkafka's transaction calls, for captures, mirrors and queries
partitioners.py        how keys choose partitions
recent_records.py      reads a few of a topic's newest records, for all writers
topic_partitioner.py   finds the partitioner that has placed a topic's keys, for all writers
source_partitions.py   gives a new topic the partitions that its records were read from
placement.py           keeps the rows of a table in their partitions, or lets the keys choose
ignored_properties.py  warns of client properties that have no effect
"""
