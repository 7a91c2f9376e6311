"""Test helpers: reads what the console's search and the stream statistics report."""

import base64

from corfu.admin.stream_stats import StreamMeter
from corfu.tools.console.records import records_json


def values(page):
    return [base64.b64decode(each["data"]) for each in page["records"]]


async def all_pages(log, query, *, backwards):
    """Follow the cursors to the other end of the log. Return the values and the page count."""
    found, pages, cursor = [], 0, {} if backwards else {"from": "oldest"}
    while True:
        page = await records_json(log, {**query, **cursor})
        found, pages = values(page) + found if backwards else found + values(page), pages + 1
        if not page["has_older" if backwards else "has_newer"]:
            return found, pages
        cursor = {"before": page["start"]} if backwards else {"from": page["end"]}


def meter_of(log):
    return StreamMeter(log, log.endpoint.now)


def figures(report):
    return {each.name: (each.records, each.bytes, each.estimated) for each in report.streams}


async def scanned(log, *names):
    found = {name: [len(r.data or b"") async for r in log.stream(name).scan()] for name in names}
    return {name: (len(sizes), sum(sizes), False) for name, sizes in found.items()}
