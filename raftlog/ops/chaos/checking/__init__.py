"""Finds anomalies in the recorded history of any Kafka cluster's clients.

Start with `histories.py`, which describes the format and has most of the checks. `operations.py`
parses and indexes a history, and `transactions.py` checks transactions and mirrored topics.
"""
