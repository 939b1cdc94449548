extends: existence
message: "'%s' hides the actor. Name it: the caller, the node, an attacker, an approver."
level: error
nonword: true
# The message of an expired review has no actor to name.
tokens:
  - '(?:^|[.:;] )(?:Who|What) (?:has|is|was|can|may|asks|holds|controls) [^?.]*\.'
  - '\b(?:[Ww]hoever|[Ss]omebody|[Aa]nybody|[Nn]obody(?! approved this in time)|[Ee]verybody)\b'
  - '\b(?:its|their|one node.s|a voter.s) word\b'
