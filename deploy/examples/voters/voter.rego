# The rule that opa_voter.py asks for. Serve it with: opa run --server --addr 127.0.0.1:8181 voter.rego
package acp

default vote := null

vote := ["approve", "three or more calls were denied"] if {
	denied_calls >= 3
} else := ["reject", "fewer than three calls were denied"] if {
	denied_calls < 3
}

denied_calls := input.evidence.denied_calls if {
	input.action == "quarantine"
	input.target != "*"
	is_number(input.evidence.denied_calls) # Rego would rank any string above any number.
}
