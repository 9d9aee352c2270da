"""Nodes, drives and hosts: their state, whether one may stop or leave, placement and classes.

This is the cluster's side. The steps on the host itself are in `sheephost`.
"""
