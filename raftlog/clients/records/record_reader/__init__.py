"""Reads the records of topics, alone or in a consumer group. Start in reader.py.

reader.py            yields the records, and reacts to deleted or truncated logs
ranges.py            finds the offsets between which to read
windows.py           steps through a partition in growing windows of offsets
filters.py           selects records by key, by regular expression or by JSON fields
conditions.py        parses the conditions for JSON fields
comparisons.py       compares a field with the value of a condition
field_checks.py      notices a condition that can't match
membership.py        joins a consumer group and commits, with librdkafka
pending_offsets.py   holds back a group's offsets until their records have left a pipe
iterator.py          the result of `Admin.consume`: closing from any thread, and `async for`
"""
