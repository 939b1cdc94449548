"""The certificate authority, and the enrollment and provisioning of hosts."""
