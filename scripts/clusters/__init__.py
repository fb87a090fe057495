"""Clusters of real processes for scripts and tests.

They run raftlog, another commit of it, Apache Kafka, an S3 server, PostgreSQL, PgBouncer, or
Debezium. slow_flushes.py imitates a slow disk for them.
"""
