"""Finding and mending damage and loss.

Here are scrubbing, `cluster check`, accepting a loss, exports of the metadata, and adoption after a
restore of the metadata.
"""
