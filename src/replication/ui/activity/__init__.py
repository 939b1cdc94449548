"""Views of the agents and their calls, merged from the reports of all voters."""
