"""What runs the tests: plugins for pytest, and the supervisor that `tools/test` starts."""
