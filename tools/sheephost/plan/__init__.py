"""What all procedures share: steps, plans, consent, proofs, and the record of unfinished work."""
