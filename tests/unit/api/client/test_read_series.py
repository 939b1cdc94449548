"""Tests of which voters are asked for the later pages of a list."""

import math

import pytest
from tests.support.protocol.recorder import make_genesis

from replication.api.client.reads import ReadSeries

EPOCH = make_genesis().epoch


@pytest.mark.parametrize(
    ("floor", "seconds", "asked"),
    [
        (5, (0.1, 0.2, 0.3, math.inf), (0, 1)),
        (5, (0.9, 0.2, 0.3, math.inf), (1, 2)),
        (5, (0.1, math.inf, math.inf, math.inf), (0, 1, 2, 3)),
        (None, (0.1, 0.2, 0.3, 0.4), (0, 1, 2, 3)),
    ],
)
def test_later_page_goes_to_the_quickest_voters_only_if_they_can_prove_it(floor, seconds, asked):
    series = ReadSeries(floor, dict(zip(EPOCH.ids, seconds, strict=True)) | {"former": 0.0})
    assert list(series.first_voters(EPOCH)) == [EPOCH.ids[index] for index in asked]
