"""The console: pages in the browser for any Kafka cluster. `raftlog console` starts it.

command.py    the command. For `raftlog up`, `local.lazy_console` starts it at the first request
server.py     the application put together            guard.py     refuses requests of other pages and other host names
accounts.py   who has signed in, with which rights    cluster.py   one user's cluster: questions in threads, answers kept for a moment
page.py       from values to HTML                     lists.py     long lists: search, sort, one page of them
reading.py    one page of records                     markup.py    keys and values as people read them
rates.py      what is written each second             record_form.py   a record as the fields of a form, and back
decoding.py   records with a schema                   serving.py   the HTTP server
rows.py       what a list keeps of its records        fields.py    the fields of records as columns
queries.py    runs SQL in processes, within limits    query_process.py   the process of one query
node_metrics.py   what only the metrics of nodes tell     differences.py     two versions of a schema, compared
proxied.py    the console below a path, behind a proxy     archive.py   the age of the backup, and where tiered records lie
damage.py     which topics are damaged, and which records a page has left out
pages/        one module for each page, with its template beside it
layout/       what all pages share                    static/      styles and scripts, served as they are

How to add a page: write `pages/NAME.py` with `ROUTES` and, if it stands in the navigation, `TAB`,
and `pages/NAME.html`, which extends `layout/base.html`; add the module to `PAGES` in
`pages/__init__.py`. `pages/topics.py` is a good example:

    async def topics(request: Request) -> Response:
        cluster = cluster_of(request)                                     # With the rights of the user who has signed in.
        rows = await cluster.known("users", find_users)                   # `find_users(brokers)` runs in a thread, and may be a second old.
        return render(request, "pages/topics.html", listing=listed(request, rows, COLUMNS))

A page that changes something takes a POST, reads it with `form_of`, calls `cluster.do` instead of
`cluster.known`, and ends with `done`, which shows the page again with a message. A `ClientError`
becomes a page, or a message in the same one. Markup: text in templates is always escaped, and no
page has inline scripts or styles. An element with an `id` and `data-refresh="5"` is brought up to
date every 5 seconds. Each link to a page or file begins with `{{ root }}`.

Starlette with pages made on the server, and not NiceGUI: it adds 7 MB to an installation instead of
103 MB, starts in half of the time, and sends 15 kB for a list of 10,000 topics instead of 676 kB.
It shares its packages with the schema registry, and pages need no open connection.
"""
