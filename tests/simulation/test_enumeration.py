"""Everything that one voter can say, in every way and every place: the others go on, and are well afterwards.

Each failure names the fewest cases that show it; `acp-harness enumerate CASE` runs them again.
"""

from __future__ import annotations

import pytest

from acp_harness.simulation.enumeration import WAYS, examine, rows


@pytest.mark.slow
@pytest.mark.usefixtures("fast_signatures")
@pytest.mark.parametrize("how", WAYS)
def test_nobody_can_stop_the_others_by_what_it_says(how: str) -> None:
    verdicts = [examine(name) for name, cases in rows().items() if cases[0].how == how]
    found = [f"{verdict.guilty}: {verdict.problem}" for verdict in verdicts if verdict.problem]
    print(f"{how}: {sum(verdict.tried for verdict in verdicts)} cases in {len(verdicts)} rows")
    assert not found, "\n".join(found)
    assert any(verdict.tried for verdict in verdicts), "what was never tried shows nothing"
