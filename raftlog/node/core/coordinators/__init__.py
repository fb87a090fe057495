"""The logic of the group, transaction and share coordinators, without any I/O.

The runtime in `broker.coordinators` loads their log, writes their records and sends their replies.
Each kind of coordinator is a "tenant" of that runtime.

shard.py        the contract between the runtime and its tenants: start here
steps.py        lets a large decision pause
tenants.py      the declaration of each tenant: its topic, its state and its records
keys.py         maps a group id or a transactional id to a partition of the internal topic
regexes.py      regular expressions for names, in subscriptions and filters
groups/         the group coordinator: classic, consumer, share and streams groups, and offsets
transactions/   the transaction coordinator: transactional ids and their transactions
share/          the share coordinator: which records each share group has finished
"""
