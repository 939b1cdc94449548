"""The validation of the URLs to which a policy sends tool calls."""

from __future__ import annotations

from urllib.parse import SplitResult, urlsplit

from replication._util.addresses import is_loopback
from replication._util.toml import reject_setting


def require_protected_url(key: str, url: str) -> SplitResult:
    """Parse the URL in a setting.

    Raises:
        ConfigError: The URL is malformed, contains credentials, or uses plain HTTP beyond this host.
    """
    if "@" in url:
        reject_setting(key, f"...@{url.rpartition('@')[2]}", "it must not contain a user name or a password")
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or not url.isascii() or not url.isprintable() or any(char in url for char in " \\?#"):
        reject_setting(key, url, "it must be an http or https URL without a query")
    if parts.scheme == "http" and not is_loopback(parts.hostname or ""):
        reject_setting(key, url, "plain HTTP is allowed only on a loopback address; use https")
    return parts
