"""A whole cluster on one machine, for `sheepctl quickstart` and the tests."""
