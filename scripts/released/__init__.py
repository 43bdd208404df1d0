"""The program behind `make test-released`."""
