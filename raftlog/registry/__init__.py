"""The schema registry: Confluent's REST API for Avro, JSON Schema and Protobuf, with its schemas in
the topic `_schemas`.

serving.py      starts it                          app.py          HTTP; request.py reads a request, answers.py lists all
logins.py       checks users                       permissions.py  what a user may do with a subject
registry.py     decides                            candidate.py    finds a schema among the versions, and compares it with them
log.py          how instances agree                topic.py        the requests to the cluster
parsing.py      threads, caches and references     formats/        PURE schemas and their rules
state.py        PURE what the records add up to    records.py      PURE their format
settings.py     PURE levels, modes and aliases     contracts.py    PURE metadata and rules
contexts.py     PURE the names of subjects, and registries within the registry
web.py          what its server shares with that of the console
embedded.py     runs it in a thread of a command or a program

Read log.py first. It needs the packages of the extra `registry`.
"""
