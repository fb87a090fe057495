"""What brokers ask of each other for transactions: to add or verify partitions, and to write the
markers that end a transaction.

Start with markers.py (from the coordinator to the partitions) or verification.py (from a partition
to the coordinator). commit_pause.py holds commits back while the archive records a moment.
"""
