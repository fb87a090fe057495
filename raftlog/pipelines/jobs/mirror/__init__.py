"""Copies topics from one Kafka cluster to another, each committed record exactly once.

Start with mirror.py. The target always holds the position, so a mirror keeps no state of its own
and may be killed at any time.

    options.py       what to copy, and under which names
    mirror.py        one run: looks at both clusters regularly, and starts and stops partitions
    topics.py        the in-memory state of each mirrored topic and partition
    copier.py        the loop that fetches from the source, checks, and writes to the target
    losses.py        the reasons for which a topic stops
    old_copies.py    moves the copy of a deleted topic to another name
    reporting.py     the lag, and the warnings
    paused.py        finds losses and near retention during a pause
    standstills.py   notices topics whose records wait
    promotion.py     ends a mirror, and opens its topics for producers
    differences.py   what the copies lack: configs, replicas, and what was left behind
    checks.py        finds missing rights beforehand
    exclusions.py    refuses a misspelt --exclude

The two clusters
    source.py        the topics and offsets of the source
    target.py        the interface that both kinds of targets implement
    targets.py       chooses between the two kinds of targets
    same_offsets.py  a raftlog cluster, whose mirror topics keep the offsets
    batches.py       PURE: turns fetched batches into those of a mirror topic
    last_records.py  finds the last record that a target has
    new_offsets.py   any other target, written with transactions
    transactions.py  writes one topic and its positions, and fences other mirrors
    positions.py     the topic of the target that stores these positions
    target_topics.py creates and updates the topics of both kinds of targets
    target_configs.py  chooses the configs of those topics, from the configs of their sources

Groups, schemas and ACLs
    followers.py     calls the copiers of groups, schemas and ACLs
    groups.py        the committed offsets of groups, as of one moment
    queues.py        the positions and settings of share groups, as of the same moment
    schemas.py       schemas, with their ids
    schema_plan.py   PURE: the subjects and versions that schemas get on the target
    schema_ids.py    without --schemas, stops before a record that the target would misread
    registries.py    chooses the registry of a cluster, and reads and writes a server
    topic_registry.py  the registry in the topic `_schemas`
    acls.py          ACLs, and the list of users that need a password
"""
