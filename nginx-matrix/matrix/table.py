"""The table of results on the matrix page. A line changes only when its row is tested."""

import datetime

from .rows import ROOT

PAGE = ROOT / "docs" / "reference" / "nginx-versions.md"
START, END = "<!-- table: written by tools/matrix -->", "<!-- end of the table -->"
HEAD = ["Row", "Server", "Tests", "Date", "Module"]


def read(rows):
    """The cells after each row's name."""
    body = PAGE.read_text(encoding="utf-8").partition(START)[2].partition(END)[0]
    lines = [[cell.strip() for cell in line.split("|")[1:-1]] for line in body.strip().split("\n")]
    untested = {name: ["", "not run", "", ""] for name in rows}
    return dict(sorted((untested | {line[0]: line[1:] for line in lines[2:]}).items()))


def show(rows):
    table = [HEAD] + [[name, *cells] for name, cells in read(rows).items()]
    widths = [max(map(len, column)) for column in zip(*table)]
    for line in table:
        print("  ".join(cell.ljust(width) for cell, width in zip(line, widths)).rstrip())


def record(rows, row, server, tests, module):
    remarks = "; ".join(filter(None, [module, row.note]))
    results = read(rows) | {row.name: [server, tests, datetime.date.today().isoformat(), remarks]}
    table = [HEAD, ["---"] * len(HEAD)] + [[name, *results[name]] for name in sorted(results)]
    body = "".join(f"| {' | '.join(line)} |\n" for line in table)
    before, _, rest = PAGE.read_text(encoding="utf-8").partition(START)
    PAGE.write_text(f"{before}{START}\n\n{body}\n{END}{rest.partition(END)[2]}", encoding="utf-8")
