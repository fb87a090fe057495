"""Clients of any Kafka cluster, each usable from Python. They import base/ and node/.

Start with connection/session.py for the settings, or with admin/topics.py for one operation.
Each package imports only from those below it in this list.

records/      produces and consumes records; codecs for Avro, Protobuf and JSON Schema
              records/text/ converts the lines, CSV and JSON of `produce` and `consume`
registry/     the schema registry, which stores its schemas in the topic `_schemas`
admin/        the admin operations: topics, configs, groups, ACLs, reassignments
children/     starts and restarts child processes, for `raftlog up` and the runners of jobs
connection/   connections and logins to any Kafka cluster; finds leaders and coordinators
"""
