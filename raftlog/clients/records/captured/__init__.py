"""What a capture of PostgreSQL writes, as far as its readers must know it. This needs no psycopg.

definitions.py        PURE: the definition of each table, which travels in a side topic
checkpoints.py        PURE: the end of the last whole transaction, and its time, in that topic
definition_reader.py  reads the definitions, for sinks and queries
erasure.py            PURE: the configs with which deleted data leaves topics and copies
time_zones.py         names and compares the time zones of databases and queries
values.py             PURE: converts the text of values
placeholders.py       PURE: recognizes the placeholder for a large value
"""
