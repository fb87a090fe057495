"""What a fault costs the clients of raftlog and of Apache Kafka. Start in tables.py.

The chaos engine injects and proves the faults, records the clients, and checks their history.

    rows/            a chaos scenario for each row; its last step is the repair
    tables.py        runs the rows, and prints their tables
    trial.py         one row on one system, and its figures
    nodes.py         Apache Kafka's nodes, and disks whose faults also reach a JVM
    JavaClient.java  Apache Kafka's own producer and consumer
"""
