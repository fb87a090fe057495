"""The console: pages in the browser for any Kafka cluster.

`raftlog console` starts it. For `raftlog up`, `ops/local/up/lazy_console.py` starts it at the first
request. Start with `server.py`, and then read a page, such as `pages/topics.py`.

The server:
    server.py          builds the application: routes and sign-in
    problems.py        shows errors
    serving.py         the HTTP server
    guard.py           refuses cross-site requests and unknown host names
    proxied.py         serves the console below a path, behind a proxy
    accounts.py        the users who have signed in
    cluster.py         one user's requests to the cluster: threads, connections and a cache
The pages:
    pages/             one module for each page, with its template beside it
    layout/, static/   the shared templates; styles and scripts
    shown.py           refuses a destructive request whose subject has changed
    page.py            renders templates, reads forms and builds links
    refill.py          puts the input back into a form after an error
    lists.py           searches, sorts and paginates long lists
    typed_times.py     reads a time from a form, in UTC
    access.py          what the pages about users, ACLs and quotas share
    map/               the boxes of the pipeline's map, their rates and their problems
Records:
    reading.py         reads one page of records
    uncommitted.py     finds aborted records, and those behind an open transaction
    rows.py            keeps the parts of records that a list shows
    fields.py          the fields of JSON values as columns
    odd.py             finds records whose fields differ from the others
    markup.py          formats keys and values for display
    decoding.py        decodes records that have a schema
    differences.py     compares two versions of a schema
    record_form.py     converts a record to the fields of a form, and back
    csv_files.py       the byte order mark of all CSV downloads
    damage.py          damaged partitions, and the records that a page has skipped
Figures:
    rates.py, lags.py  write rates and consumer lag over time
    timeline.py        controllers, leaders and ISRs over time
    node_metrics.py    figures that only the nodes' metrics have
    archive.py         the age of the backup, and where tiered records are stored
SQL:
    queries.py         runs each query in a child process, within limits
    query_process.py   the child process

To add a page, write `pages/NAME.py` with `ROUTES` and, if it belongs in the navigation, `TAB`.
Write `pages/NAME.html`, which extends `layout/base.html`. Add the module to `PAGES` in
`pages/__init__.py`. A handler looks like this:

    async def users(request: Request) -> Response:
        # The cluster, with the rights of the user who has signed in.
        cluster = cluster_of(request)
        # `find_users(brokers)` runs in a thread, and its result is cached.
        rows = await cluster.known("users", find_users)
        return render(request, "pages/users.html", listing=listed(request, rows, COLUMNS))

A page that changes something takes a POST and reads it with `form_of`. It calls `cluster.do`
instead of `cluster.known`, and ends with `done`, which redirects to a page with a message. A
`ClientError` becomes an error page, or a message in the same page. Either way, the form keeps its
input.

Text in templates is always escaped, and no page has inline scripts or styles. An element with an
`id` and `data-refresh="5"` is reloaded every 5 seconds. If that fails, `static/stale.js` dims the
page and shows the reason. Each link to a page or file begins with `{{ root }}`.

The console uses Starlette and renders pages on the server. Compared with NiceGUI, it adds 7 MB to
an installation instead of 103 MB, starts in half of the time, and sends 15 kB for a list of 10,000
topics instead of 676 kB. It shares its packages with the schema registry, and pages need no open
connection.
"""
