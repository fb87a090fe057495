"""The client matrix: which features of Kafka each client can use on three real raftlog nodes.

The checks:

    features.py    the rows of the matrix: groups of named checks
    producing.py, consuming.py, grouping.py, transacting.py, administering.py
                   the checks, each a function of a Bench
    bench.py       one client, one cluster, and the reference client
    reference.py   the reference client, which verifies the results
    outcome.py     the results: works, FAILS or not offered
    table.py       the results as Markdown

The clients:

    client.py      the operations that clients are tested with
    confluent.py, aiokafka_client.py, kafka_python_client.py
                   Python clients
    members.py     their group members, each in its own thread
    transactors.py their transactional producers
    kcat.py, programs.py
                   clients that run as separate programs (Go, JavaScript, Java)
    java_tools.py  Apache Kafka's command-line tools

`tests/conformance/test_matrix.py` tests the Python clients and kcat. `scripts/conformance` tests
all clients and writes the tables.
"""
