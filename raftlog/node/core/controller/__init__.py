"""The decisions of the active controller.

A decider gets the metadata image and a request, and returns a Decision: the records to commit, and
the reply for after that. It changes nothing. The declarations in `node/server/apis/` name the
deciders, and `node/controller/decisions.py` calls them. The error messages are Kafka's, because
administrators' tools show them.

Start with brokers.py and elections.py.

Brokers:
    brokers.py         registration, heartbeats, fencing and controlled shutdown
    sessions.py        when each broker was last heard from
    pace.py            which machine is so slow that it sets the pace of writes
    patience.py        longer timeouts for machines that were slow but alive
    directories.py     which log directory holds each replica
    producers.py       blocks of producer ids
Leaders and ISRs:
    elections.py       computes every change of a partition's leader, ISR and ELR
    partitions.py      AlterPartition: the leader asks for another ISR
    hand_over.py       a leader with a damaged log asks for a successor
    judge.py           decides which running brokers have a bad link, disk or metadata
    demotion.py        moves leaders and ISRs away from those brokers
    restarts.py        replicas that restarted while their partition can't commit
    recovery.py        unclean recovery, and ElectLeaders
Topics:
    topics.py          creates and deletes topics, and adds partitions
    first_epochs.py    the first leader epoch of a topic that is created again
    placement.py       chooses the brokers for new replicas
    auto_replication.py  the number of replicas if nobody has chosen it
    reassignments.py   starts, cancels and lists reassignments
    assignments.py     the replica lists during a reassignment
    archive.py         the rules for tiered topics
    mirrors.py         the rules for mirror topics
Configs and security:
    configs.py         dynamic configs; config_changes.py parses and checks the requests
    cluster_defaults.py  stores the minimum ISR and the retention if nobody has chosen them
    minimum_isr.py     lowers a minimum that nobody has chosen, for a topic with too few replicas
    features.py        feature levels
    acls.py, quotas.py, users.py, tokens.py
"""
