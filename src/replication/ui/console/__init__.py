"""The console: web pages on which approvers read evidence and decide.

It runs in one of two ways. The console of *approvers* is one site for a whole cluster, where each signs with the key of
their device (`approvers`, `static/device.js`). That of a *voter* is for its operator's host, and has the node vote.

* `board`: the cluster's state, kept current by one watcher for all browsers.
* `words`: the wording of a proposal's page. Pure.
* `entrance`: one-time links and sessions.
* `guard`: request checks and security headers.
* `site`: the routes. `server` assembles the parts and listens.

The pages are plain HTML forms; only signing needs a script. With `static/console.js` they update live: the server sends
the new page, and the script patches the differences. Shared styles are in `report/static`.
"""
