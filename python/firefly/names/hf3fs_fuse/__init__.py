"""A replacement for the Python API of 3FS, built on `firefly.ring`."""
