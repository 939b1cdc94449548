"""The commands for a cluster on this machine: `dev`, `up`, `down`, `init`, `status` and `doctor`."""
