# An example policy for Open Policy Agent, for an agent that transfers money.
#
#     opa run --server --addr 127.0.0.1:8181 payments.rego
#
# The decision is at /v1/data/acp/decision. The first branch that matches decides.
package acp

default decision := {"answer": "review", "reason": "no rule matches"}

decision := {"answer": "deny", "reason": "the amount is above 5,000"} if {
	amount > 5000
} else := {"answer": "allow", "reason": "the amount is at most 1,000"} if {
	amount > 0
	amount <= 1000
}

amount := value if {
	input.action == "permit"
	input.evidence.tool == "transfer_funds"
	value := input.evidence.arguments.amount

	# Rego compares values of different types without an error, so check the type.
	is_number(value)
}
