"""Generate the reference pages of the documentation site from the code. Run `make generate` to update them.

Generation fails if a command, option, setting, error code or protobuf field has no description.
"""
