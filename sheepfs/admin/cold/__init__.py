"""Cold data: pools, each disk's policy, and how much is packed. `storaged.cold` packs it."""
