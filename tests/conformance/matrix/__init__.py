"""The client matrix: which features of Kafka each client can use on three real raftlog nodes.

    features.py        the rows: groups of named checks
    producing.py, consuming.py, grouping.py, administering.py   the checks, each a function of a Bench
    bench.py           one client, one cluster, and the reference client that verifies the results
    client.py          the operations that clients are tested with
    confluent.py, aiokafka_client.py, kafka_python_client.py    Python clients
    members.py         their group members, each in its own thread
    kcat.py, programs.py                                        clients that run as separate programs (Go, JavaScript, Java)
    java_tools.py      Apache Kafka's command-line tools
    outcome.py         the results: works, FAILS or not offered
    table.py           the results as Markdown

`tests/conformance/test_matrix.py` tests the Python clients and kcat. `scripts/conformance` tests
all clients and writes the tables.
"""
