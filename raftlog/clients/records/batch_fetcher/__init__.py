"""Fetches batches from the leaders of partitions, and unpacks them. Start in fetcher.py.

fetcher.py         fetches partitions continuously, and detects truncated or deleted logs
single_fetch.py    reads a few records between known offsets
ranges.py          reads a range of offsets from one partition
fetch_session.py   the position in each partition, and the incremental fetch session (KIP-227)
leaders.py         tracks the leaders, and refreshes the metadata
broker_threads.py  a connection and a thread for each broker
batch_order.py     finds damage in the header fields that the CRC does not cover
request_size.py    fits the size of requests to the speed of a link
stalls.py          finds partitions whose leader has records but sends none
unpacking.py       turns one batch at a time into records
old_formats.py     reads messages from before Kafka 0.11
"""
