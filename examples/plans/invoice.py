#!/usr/bin/env python3
"""Prints an invoice for each customer who called in its last finished period.

It runs `gabiond usage`, so GABION_MEMBER and GABION_TOKEN_FILE choose the member.
"""

import json
import subprocess
import sys

CENTS_PER_CALL = 2

command = ["gabiond", "usage", "calls", "--lookup", "plan", "--previous", "--json"]
export = subprocess.run(command, stdout=subprocess.PIPE, check=False)
if export.returncode != 0:
    # gabiond has said what the export lacks.
    sys.exit("no invoices were written")
for row in json.loads(export.stdout)["usage"]:
    if row["used"] > 0:
        period = f"{row['period_start']}/{row['period_end']}"
        dollars, cents = divmod(row["used"] * CENTS_PER_CALL, 100)
        print(f"{period} {row['key']}: {row['used']} calls, ${dollars}.{cents:02}")
