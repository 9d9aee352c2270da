"""What a node does with requests on its objects, and how it compares and repairs one copy."""
