"""Chaos runs: real clients use a real cluster with faults, and their history is checked.

Start with `run.py`, which has one run from its start to its verdict.

The plan:
    options.py          the options of a run
    scenario.py         a scenario, which is a list of steps; random rounds
    scenario_files.py   reads scenarios, such as those in `scenarios/`
    scenario_keys.py    the keys of a scenario file, and their values
    scenario_checks.py  finds steps and settings that can't work
    roles.py            the names by which a step chooses nodes
    expectations.py     what a scenario can expect of the cluster
    tuning.py           the settings in which a run differs from the defaults
The cluster and its faults:
    cluster.py          the node processes and their disks
    launcher.py         runs a node on a disk that can be slow, hung or full
    starvation.py       starves a node of CPU time
    faults.py           carries out the steps of a scenario
    proofs.py           waits for the evidence that each fault took hold
    moves.py            reassigns partitions
    full_disks.py       groups, transactions and a queue on disks that records have filled
    corruption.py       damages committed records
    links.py            network faults by TCP proxies
    namespaces.py       network faults by network namespaces
    watch.py            polls the leaders and ISRs
    event_watch.py      follows the events of the metadata log
The clients:
    fleet.py            starts and stops the client processes
    client_process.py   the entry point of each client process
    client_base.py      what all clients share
    *_clients.py        the producers and consumers of librdkafka and aiokafka
    *_copier.py         the clients that mirror the topic in transactions
The user's own program:
    program/            starts it, injects its faults, and looks for its records
The results:
    outcome.py          the result of a run, and whether it has passed
    history.py          records the operations of the clients
    history_file.py     reads a history file and checks it
    checking/           finds anomalies in a history
    timeline.py         records faults, writes, leaders, ISRs and events
    replay.py           turns the events of the metadata log into leaders and ISRs
    lanes.py            divides the timeline into the spans that are drawn
    summary.py          a run in words: what failed, which nodes took over, what was lost
    picture.py          the timeline in SVG
    report.py           the report in HTML
"""
