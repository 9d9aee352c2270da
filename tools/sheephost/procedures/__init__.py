"""One module for each procedure, such as joining a cluster or encrypting a drive."""
