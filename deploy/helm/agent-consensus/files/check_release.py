"""The program of `helm test`, which checks that each URL on the command line responds.

A voter's /readyz succeeds only while the voter has a quorum. The publisher's Service responds only while the status
list is fresh and signed by a quorum. A tcp:// URL is an address that other hosts use. The /healthz of a
backup container fails while its backup is overdue.
"""

import socket
import sys
import time
import urllib.error
import urllib.parse
import urllib.request

PATIENCE_SECONDS = 30
TIMEOUT_SECONDS = 5


def problem_of(url: str) -> str:
    """Return why a URL does not respond, or an empty string if it does."""
    parts = urllib.parse.urlsplit(url)
    try:
        if parts.scheme == "tcp":
            socket.create_connection((parts.hostname, parts.port or 0), TIMEOUT_SECONDS).close()
        else:
            urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=TIMEOUT_SECONDS).close()
    except urllib.error.HTTPError as error:
        return f"{error.code} {error.read(500).decode(errors='replace').strip()}"
    except OSError as error:
        return str(error)
    return ""


def main() -> int:
    """Check all URLs, and return the exit code. A new pod may need a moment until network policies admit it."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    exit_code = 0
    for url in sys.argv[1:]:
        while (problem := problem_of(url)) and time.monotonic() < deadline:
            time.sleep(1)
        sys.stdout.write(f"FAILED {url}: {problem}\n" if problem else f"ok {url}\n")
        exit_code |= bool(problem)
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
