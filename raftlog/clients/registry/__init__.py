"""The schema registry: Confluent's REST API for Avro, JSON Schema and Protobuf.

The schemas are stored in the topic `_schemas`. Start reading in log.py, then registry.py. The
package needs the extra `registry`.

The server:
    serving.py      starts the HTTP server in the event loop
    embedded.py     runs the server in a thread of a command or a program
    web.py          the socket and the origin checks, shared with the console
    app.py          the ASGI application, which sends responses and errors
    request.py      reads the path, parameters and body of a request
    answers.py      lists all endpoints, and builds their responses
    logins.py       authenticates users against the cluster
    permissions.py  decides what a user may do with a subject

Decisions and storage:
    registry.py     registers and deletes schemas, and changes settings
    candidate.py    finds a schema among the versions of a subject, and compares it with them
    parsing.py      parses schemas in threads, caches them, and resolves references
    log.py          reads and appends to the topic; explains how several instances agree
    topic.py        the Kafka requests for the topic

Without I/O:
    state.py        the subjects, schemas and settings that result from replaying the topic
    records.py      the format of the topic's records
    settings.py     compatibility levels, modes and aliases
    contracts.py    data contracts: the metadata and rules of a version
    contexts.py     subject names and contexts (namespaces for subjects and ids)
    errors.py       Confluent's error codes
    formats/        the three schema formats and their compatibility rules
"""
