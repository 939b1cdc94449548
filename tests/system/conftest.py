"""The system tests use the same cluster fixtures as the end-to-end tests."""

from tests.e2e.conftest import *  # noqa: F403
