"""Reading data directories whose daemon does not run, for `sheepctl inspect` and `rescue`."""
