"""The pure logic of a voter's verdicts."""
