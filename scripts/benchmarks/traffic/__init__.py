"""`scripts/bench traffic`: keyed records over many partitions, with groups that read them.

Start with table.py.

    table.py      warms the systems, measures them alternately, and prints the table
    shapes.py     the loads, and how a seed varies them
    loads.py      runs one load on one cluster
    counts.py     what the nodes have done meanwhile: CPU time, wake-ups, flushes and requests
    Traffic.java  the clients, with Apache Kafka's own library
    confluent.py  the same clients, with confluent-kafka

Each of the last two is one process for all loads, so that a JVM warms up only once. It reads
commands from its input, and answers each with one line. The words of a line are separated by tabs.

    open NAME FIELD=VALUE...   Connect the clients of a load, and wait until each group reads.
    run NAME RATE SECONDS      Write for this long, and wait until each group has all records.
    close NAME

The fields are those of `Shape`, `seed`, `servers`, and `authority` for TLS. With a rate of 0, `run`
writes as fast as the groups read. It answers with the fields of `Delivered`.
"""
