"""The transaction coordinator: the state of one partition of `__transaction_state`.

shard.py          decides every request about a transactional id: start here
transaction.py    one transactional id: its producer, its transaction, and the legal transitions
records.py        encodes and decodes the records in the log
views.py          the entries of ListTransactions
"""
