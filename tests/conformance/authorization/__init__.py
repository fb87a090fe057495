"""Which requests an authorizer allows.

Clients with different permissions send every API to raftlog and to Apache Kafka.

cases.py     the requests, and the permission that each needs
asking.py    sends them, and keeps what matters of the responses
record.py    `python -m authorization.record` asks Apache Kafka and writes kafka.json; needs java
             and mvn
kafka.json   the answers of Apache Kafka 4.4
"""
