"""The console: web pages on which a person casts one member's votes.

* `board`: the cluster's state, kept current by one watcher for all browsers, and the progress of submitted votes.
* `words`: the wording of a proposal's page. Pure.
* `entrance`: authentication by one-time links and sessions.
* `guard`: request checks and security headers.
* `site`: the routes. `server` assembles the parts and listens.

The pages are plain HTML forms and work without scripts. With `static/console.js` they update live: the server sends the
new page, and the script patches the differences.

Shared styles are in `report/static`. Whether the console may vote at all is checked by the node (`node.access`).
"""
