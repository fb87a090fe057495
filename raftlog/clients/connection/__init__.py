"""Connections to any Kafka cluster, for `Admin` and the other tools.

Start with session.py, then read brokers.py.

Where the cluster is, and how to log in
    session.py          bootstrap servers, timeout and client properties; librdkafka clients
    default_cluster.py  chooses the cluster if the user names none
    default_address.py  the default address, and the nodes of `raftlog up` that stand in for it
    folder_cluster.py   the cluster of the current folder, to which that address must lead
    profiles.py         the user's named clusters
    properties.py       reads and checks a file of client properties
    client_file.py      follows changes of that file, so that a password can be rotated
    login.py            turns those properties into TLS and SASL settings

Requests
    brokers.py          sends each request to the right broker, and retries it
    connecting.py       opens connections, and notices that a broker has vanished
    known_brokers.py    the brokers that a session has seen, and their recent failures
    throttling.py       for how much of the time quotas hold up a session
    wire.py             one blocking connection
    parallel.py         asks several brokers at the same time
    deadlines.py        one deadline for all the waits of a call
    outages.py          lets a watch outlast an outage
    unknown_outcomes.py says when a change that has failed may be made nevertheless
    locks.py            a wait for a lock that Ctrl-C can't leave locked
    topic_changes.py    how soon writers learn that a topic has changed
    kafka_releases.py   which release of Kafka a request needs, for errors
    async_brokers.py    the client for programs with an event loop
    lookups.py          the requests and responses that both clients use

Shared by all tools
    errors.py           their exceptions
    rights_advice.py    the command that gives this user a missing right
    program_warnings.py warns the calling program
    progress.py         progress reports of long operations
    interrupts.py       delays Ctrl-C until a step is complete
    files.py            replaces files atomically
    pairs.py            parses NAME=VALUE arguments
    time_arguments.py   parses times and durations

The blocking client takes its numbers from `raftlog.base.codes`, and imports `raftlog.base.protocol`
only for the first request: that import is slow.
"""
