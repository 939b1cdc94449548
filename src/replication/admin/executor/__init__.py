"""The executor: a service that runs approved actions outside the cluster and reports each result in a signed receipt.

* `executor`: follows the status list, verifies decision certificates, and schedules actions and receipts.
* `actions`: the handlers that run an action as a local command or send it to a webhook.
* `journal`: the durable history of attempts, which lets the executor resume after a crash.
"""
