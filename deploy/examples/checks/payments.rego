package payments

default verdict := "review"

verdict := "allow" if {
	input.tool != "transfer_funds"
} else := "deny" if {
	amount > 5000
} else := "allow" if {
	amount > 0
	amount <= 1000
}

amount := input.arguments.amount if is_number(input.arguments.amount)
