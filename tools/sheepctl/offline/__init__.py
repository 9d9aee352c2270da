"""What is worked out from data directories, without their daemons."""
