"""The web console, where approvers read evidence and vote.

The console has two modes. The *approver console* is one site for the whole cluster, where each approver signs votes
with a device key. The *voter console* runs on the host of one voter's operator, and that voter's node signs the votes.

* `server`: assembles the console and listens for connections.
* `app`: the routes that both modes share, and the routes of the voter console.
* `approver_app`: the routes of the approver console. `static/device.js` holds the device key.
* `cache`: the cluster state, which one watcher keeps current for all browsers.
* `views`: the rows and sentences that the templates show about a proposal.
* `sessions`: single-use sign-in links and sessions.
* `middleware`: request checks and security headers.

The pages are plain HTML forms, and only signing requires JavaScript. `static/console.js` adds live updates: the server
sends the new page, and the script replaces the parts that changed. The shared style sheet is in `report/static`.
"""
