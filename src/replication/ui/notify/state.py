"""The notifier's state file, which prevents both duplicates and gaps after a restart.

The file is a JSON object. The key of each destination maps the proposals to the events that were sent, and the subjects
of warnings, prefixed with "!", to their latest reports. The key "news" has the position in the audit log and the items
that wait for each destination, so that one atomic write stores both.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Final

import msgspec

from replication._util.files import atomic_write, read_file
from replication._util.paths import require_exclusive
from replication.errors import OperatorError
from replication.ui.notify.destinations import NotificationService
from replication.ui.notify.messages import NewsItem
from replication.ui.notify.news import NewsPosition
from replication.ui.notify.watch import SentWarnings

MAX_STATE_BYTES: Final = 2**28

_NEWS: Final = "news"


class _SavedNews(msgspec.Struct, frozen=True):
    position: NewsPosition | None = None
    waiting: dict[str, list[NewsItem]] = {}


def load_state(path: Path, services: Sequence[NotificationService]) -> NewsPosition | None:
    """Give each destination its saved state, and return the position in the audit log, if the file has one.

    Raises:
        OperatorError: The file is corrupt, or it cannot be read or replaced.
    """
    _require_writable(path)
    try:
        content = read_file(path, MAX_STATE_BYTES, OperatorError) if path.exists() else b"{}"
        parts = msgspec.json.decode(content, type=dict[str, msgspec.Raw])
        news = msgspec.json.decode(parts.pop(_NEWS, b"{}"), type=_SavedNews)
        sent = {key: msgspec.json.decode(raw, type=dict[str, list[str] | SentWarnings]) for key, raw in parts.items()}
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise OperatorError(
            f"The notification state file {path} is corrupt. If this is the right file, delete it to continue. Some "
            "notifications may then be sent again, and the approvals since the notifier stopped are not reported."
        ) from error
    # The usual cure for a destination that fails is a new URL, which must get what the old one has missed.
    keys = {service.key for service in services}
    orphans = [item for key, items in news.waiting.items() if key not in keys for item in items]
    for service in services:
        saved = sent.get(service.key, {}).items()
        # A stored file can have outages under "cluster".
        service.sent = {key: item for key, item in saved if isinstance(item, list) and key != "cluster"}
        service.reports = {key[1:]: item for key, item in saved if isinstance(item, SentWarnings)}
        service.news = news.waiting.get(service.key, list(dict.fromkeys(orphans)))
    return news.position


def save_state(path: Path, services: Sequence[NotificationService], position: NewsPosition) -> None:
    """Replace the state file, or raise `OperatorError`."""
    saved = {
        service.key: {**service.sent, **{f"!{subject}": report for subject, report in service.reports.items()}}
        for service in services
    }
    news = _SavedNews(position, {service.key: service.news for service in services})
    with atomic_write(path, private=True) as file:
        file.write(msgspec.json.encode({**saved, _NEWS: news}))


def _require_writable(path: Path) -> None:
    """Try a write beside the file. The file itself may belong to a notifier that is running."""
    advice = "Correct that, or choose another file with --state."
    try:
        if path.exists() and not path.is_file():
            raise OperatorError(f"The notification state file {path} is not a regular file. {advice}")
        require_exclusive(path)
        with NamedTemporaryFile(dir=path.parent, prefix=f".{path.name}.", buffering=0) as file:
            file.write(b"{}")
    except OSError as error:
        raise OperatorError(
            f"The notification state file {path} cannot be written: {error.strerror}. {advice}"
        ) from error
