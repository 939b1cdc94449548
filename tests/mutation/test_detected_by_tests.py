"""Checks that the ordinary tests detect the removal of each safety check in `mutants.py`."""

from __future__ import annotations

import pytest
from tests.mutation.mutants import MUTANTS
from tests.mutation.runner import Mutant, first_failure


@pytest.mark.parametrize("mutant", MUTANTS.values(), ids=MUTANTS.keys())
def test_seeded_bug_fails_a_test(mutant: Mutant) -> None:
    failure = first_failure(mutant)
    assert failure is not None, f"no selected test in {mutant.test_file} detects the bug"
    print(f"{mutant.name}: detected by {failure}")
