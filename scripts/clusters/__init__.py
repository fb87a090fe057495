"""Clusters of real processes for scripts and tests: raftlog, another commit of it, Apache Kafka,
and an S3 server.
"""
