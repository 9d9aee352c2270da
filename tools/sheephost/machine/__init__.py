"""The one door to the host: its files, programs and units. Tests pass a machine of their own."""
