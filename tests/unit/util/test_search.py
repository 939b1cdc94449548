"""What the words of a search match."""

import pytest

from replication._util.search import MAX_SEARCH_LENGTH, Search
from replication.errors import UsageError

TEXTS = ("prop-1000", "crew/Researcher", "Order A-4711 for Straße 5, CAFÉ", "due 2030-05-06", "100%")
TIME_MS = 1_799_552_713_000  # 2027-01-10 03:45:13 UTC


@pytest.mark.parametrize(
    "text",
    [
        *("", "search", "  RESEARCH   a-47 ", "4711\tcrew", "STRASSE", "café", "0%"),
        *("PROP-1000", "prop-001000", "1000"),
        *(
            "2027-01",
            "2027-01-10",
            "2027-01-10 03:45",
            "2027-01-10T03:45:13Z",
            "crew 2027-01-10  03:45:13 UTC",
            "2030-05-06",
        ),
    ],
)
def test_search_with_terms_of_the_item_matches(text):
    assert Search.parse(text).matches(TEXTS, TIME_MS)


@pytest.mark.parametrize(
    "text",
    [
        *("crew absent", "researcherorder", "c.ew", "cr_w", "(", "prop-100", "prop-10000"),
        *("2027", "2027-01-11", "2027-01-10 03:46", "2027-13-45"),
    ],
)
def test_search_with_another_term_does_not_match(text):
    assert not Search.parse(text).matches(TEXTS, TIME_MS)


def test_search_for_an_id_matches_no_longer_id():
    assert Search.parse("Prop-2").matches(["ends prop-0002."])
    assert not Search.parse("prop-1000").matches(["prop-10000"])


def test_search_for_a_date_matches_no_item_without_a_time():
    assert not Search.parse("1970-01-01").matches(["crew"])


def test_search_of_spaces_is_false():
    assert not Search.parse(" \t\n")
    assert Search.parse(" a  B ").text == "a B"


def test_search_beyond_the_limit_is_refused():
    assert Search.parse(f" {'x' * MAX_SEARCH_LENGTH} ")
    with pytest.raises(UsageError):
        Search.parse("x" * (MAX_SEARCH_LENGTH + 1))
