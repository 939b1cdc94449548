extends: substitution
message: "Use '%s' instead of '%s'."
level: error
ignorecase: true
swap:
  anew: again
  carr(?:y|ies|ied|ying) out: execute
  dear(?:er|est)?: expensive
  drills?: fault scenario
  folders?: directory
  in wrong hands|taken[- ]over: compromised
  laboratory: fault-injection harness
  latch(?:es|ed)?: hold
  liars?: Byzantine voter
  mend(?:s|ed)?|put right: fix
  of now: current
  on record: in the audit log
  people|persons?: approvers, users or humans
  rehearsals?: end-to-end test
  signed list|stop list: status list
  takes? a side: vote for or against
  under way: in flight
  (?:a|the|each|no) notice|notices (?:are|were): notification
  (?:a|the|its|their) homes?(?! directory): node directory
  (?:a|the|each) guards?(?! clause): enforcement point, integration, supervisor or safety check
