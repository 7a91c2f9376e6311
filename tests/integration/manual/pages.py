"""Extracts and runs the code blocks of the pages under docs/."""

import ast
import asyncio
import re

from tests.integration.running import ROOT


def blocks(page, language):
    text = (ROOT / "docs" / page).read_text()
    return re.findall(rf"^```{language}\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)


def started(snippet, names):
    code = compile(snippet, "python/streams.md", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    return asyncio.create_task(eval(code, names))
