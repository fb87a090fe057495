"""The HTTP input: writes the bodies of requests into topics. Start in application.py.

The job
    input.py          starts and stops accepting, watches the cluster and the secrets, and reports
    options.py        the options, and the limit of a body's size
    rules.py          builds the checks of a request from the options and the secrets
    topics.py         checks and creates the topics
    tally.py          counts the answers, and decides when refusals are a problem
    lost_requests.py  finds the refusals that matter although other requests are accepted
    refusal_log.py    decides which refusals are logged

The server
    application.py    takes a request from its head to its answer; 413 for too large a body
    in_flight.py      limits the memory and the time of open requests
    sending.py        writes the records of one request; 413 for too large a record
    server.py         listens in a thread, and enforces the time limits
    connections.py    speaks HTTP/1.1, and limits connections and headers
    exchange.py       passes one request to the application, and writes its answer
    handshakes.py     counts the senders that fail the TLS handshake

Without I/O
    request.py        a request without its body
    refusals.py       the errors that become answers, such as 400 and 413
    access.py         tokens, origins and host names
    signatures.py     the signatures of webhooks
    body_records.py   turns a body into records, with the following files
    unpacking.py      decompresses a body, and converts its charset
    values.py         splits text into JSON values or lines, and finds a value's key
    any_values.py     without --objects: splits JSON and lines, and keeps other bodies whole
    objects.py        with --objects: accepts only JSON objects and forms
    broken_lines.py   recognizes JSON lines with a broken line
    forms.py          turns a form into a JSON object
    cloud_events.py   the attributes of CloudEvents
    envelopes.py      the envelope of Confluent's REST Proxy
    json_cursor.py    walks through large JSON in short steps
"""
