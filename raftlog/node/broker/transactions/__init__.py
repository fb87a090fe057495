"""The requests that brokers send to each other for transactions.

markers.py          a coordinator sends the markers that end a transaction. Start here
marker_writer.py    a partition leader appends those markers
verification.py     a partition leader asks the coordinator to add or verify a partition
shared_requests.py  combines the markers or verifications for one broker into one request
commit_pause.py     delays commits while the archive records a restore point

The transaction coordinator itself is in `node/broker/coordinators/transactions.py`.
"""
