"""How a cluster is doing: the checks and their findings, mutes, alerts, history, and the report.

health.py gathers the facts, and checks/ judges them.
"""
