# Only second names for the product's own concepts belong here. Ordinary English is left to the writer.
extends: substitution
message: "Use '%s' instead of '%s'."
level: error
ignorecase: true
swap:
  drills?: fault scenario
  laboratory: fault-injection harness
  latch(?:es|ed)?: hold
  liars?: Byzantine voter
  signed list|stop list: status list
