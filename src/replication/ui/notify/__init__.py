"""Notifications about pending votes, decisions and outages, as sent by `acp service notify`.

* `messages`: the settings in notify.toml, the rules for when a notification is sent, and its text.
* `notifier`: the service that polls a node and delivers notifications. It needs the `notify` extra, which installs
  Apprise.
"""
