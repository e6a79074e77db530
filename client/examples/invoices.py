#!/usr/bin/env python3
"""Writes one invoice per order, numbered from 1 without gaps or duplicates, even if processes are killed.

    sequor consumer run invoices --producer orders --state 1 -- python3 invoices.py
"""
import json, sys

number = json.loads(sys.stdin.readline())["state"]
for line in sys.stdin:
    order = json.loads(line)
    invoice = json.dumps({"invoice": number, "order": order["value"]})
    number += 1
    print(json.dumps({"ack": order["offset"], "results": [invoice], "state": number}), flush=True)
