extends: substitution
message: "Use the US spelling '%s' instead of '%s'."
level: error
ignorecase: true
swap:
  authoris(?:e|es|ed|ation): authorize
  behaviours?: behavior
  colours?: color
  enrol(?:s|ment)?: enroll
  for ever: forever
  judgements?: judgment
  licence: license
  neighbours?: neighbor
