"""Words the errors of the client and of the nodes for a page.

Their messages state what failed, and then advise a user of the command line. A page keeps the facts, and has its own
advice.
"""

from __future__ import annotations

import re
from typing import Final

from agent_consensus.formats.escape import Escaped, printable_message
from replication.errors import DeadlineExceededError, UnavailableError

_SENTENCE_END: Final = re.compile(r"(?<=\.) (?=[A-Z])")

_FOR_COMMANDS: Final = re.compile(r"[ (]--[a-z]|\brequest ID\b|\bacp (?!admin |node |join\b)")
"""An option, a request ID, or a command other than those that administer a host, which no page can replace."""


def explain(error: Exception) -> Escaped:
    """Return the message of an error, without the sentences that only help a user of the command line."""
    kept = [sentence for sentence in _SENTENCE_END.split(str(error)) if not _FOR_COMMANDS.search(sentence)]
    message = " ".join(kept).removesuffix(".") or "The cluster did not accept the request"
    is_outage = isinstance(error, UnavailableError | DeadlineExceededError)
    return printable_message(f"{message}.{' The Cluster page shows which voters respond.' if is_outage else ''}")
