"""Help and arguments: one module for each word after `sheepctl`. None of them runs anything."""
