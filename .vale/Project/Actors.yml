extends: existence
message: "'%s' hides the actor. Name it: the caller, the node, an attacker, an approver."
level: error
nonword: true
tokens:
  - '(?:^|[.:;] )(?:Who|What) (?:has|is|was|can|may|asks|holds|controls) [^?.]*\.'
  - '\b(?:[Ww]hoever|[Ss]omebody|[Aa]nybody|[Nn]obody|[Ee]verybody)\b'
  - '\b(?:its|their|one node.s|a voter.s) word\b'
