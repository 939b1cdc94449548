"""The smoke tests show the product's main promises on real processes, with the fixtures of the end-to-end tests."""

from tests.e2e.conftest import *  # noqa: F403
