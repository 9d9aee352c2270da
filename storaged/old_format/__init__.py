"""Reading formats 2 to 4, with a file for each object, for conversion and rescue."""
