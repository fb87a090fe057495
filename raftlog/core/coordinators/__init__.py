"""What coordinators decide.

The runtime in `broker.coordinators` loads their log, writes their records and sends their replies.

shard.py        the contract between the runtime and its tenants: start here
tenants.py      the declarations of all tenants
groups/         classic and consumer groups, and committed offsets
transactions/   transactional ids, and how their transactions end
share/          which records share groups have finished
regexes.py      regular expressions for names
"""
