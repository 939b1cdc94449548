"""Features of the operating system: file descriptors, memory use, privileges and systemd's notifications."""
