"""`make docs`: builds the README and the manual into build/docs/site.

The pages are copied to build/docs/pages in the repository's layout, so their links work in both
places. The navigation follows the tables of docs/README.md, and the API reference follows
`__all__`. A broken link or anchor fails the build.
"""

import json
import posixpath
import re
import shutil
import subprocess
import sys
from pathlib import Path

import griffe

ROOT = Path(__file__).resolve().parents[2]
BUILD = ROOT / "build" / "docs"
PAGES = BUILD / "pages"

CONTENTS = "docs/README.md"
OVERVIEW = ("README.md", CONTENTS)
PUBLIC_MODULES = ("corfu", "corfu.sync")
IMAGE_SUFFIXES = (".png", ".svg")
LARGE_CLASS_METHODS_MIN = 5
"""A class with this many public methods gets its own page."""

LINK = re.compile(r"\[([^\[\]]+)\]\(([^)#\s]+)[^)\s]*\)")
"""An inline link to another file. The groups are its text and its path."""


def copy_pages() -> list[str]:
    """Copy the Markdown pages and their images, and return the paths of the pages."""
    pages = [*sorted(ROOT.glob("*.md")), *sorted(ROOT.glob("docs/**/*.md"))]
    images = [path for path in ROOT.glob("docs/**/*") if path.suffix in IMAGE_SUFFIXES]
    published = {*pages, *images}
    for source in published:
        copy = PAGES / source.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if source in images:
            shutil.copyfile(source, copy)
        else:
            copy.write_text(replace_source_links(source, published), encoding="utf-8")
    return [page.relative_to(ROOT).as_posix() for page in pages]


def replace_source_links(page: Path, published: set[Path]) -> str:
    """Return a page's text, with paths in place of links to files that the site does not have."""

    def replace(link: re.Match[str]) -> str:
        text, path = link.groups()
        target = (page.parent / path).resolve()
        if "://" in path or target in published:
            return link[0]
        if not target.exists() or not target.is_relative_to(ROOT):
            sys.exit(f"{page.relative_to(ROOT)}: broken link: the repository has no {path}")
        shown = f"`{target.relative_to(ROOT).as_posix()}`"
        return shown if text.strip("`").endswith(target.name) else f"{text} ({shown})"

    return LINK.sub(replace, page.read_text(encoding="utf-8"))


def page_sections(pages: list[str]) -> dict[str, list[str]]:
    """Group the pages under the headings of the contents, which must list all of them."""
    sections = {}
    for section in (ROOT / CONTENTS).read_text(encoding="utf-8").split("\n## ")[1:]:
        title, _, table = section.partition("\n")
        rows = re.findall(rf"^\| {LINK.pattern}", table, re.MULTILINE)
        sections[title] = [posixpath.normpath(f"docs/{path}") for _, path in rows]
    if unlisted := set(pages).difference(OVERVIEW, *sections.values()):
        sys.exit(f"{CONTENTS}: add a row for {', '.join(sorted(unlisted))}")
    return sections


def api_page_title(module: str, member: griffe.Object | griffe.Alias) -> str:
    """Return the title of the page that documents a public name."""
    if not member.is_class:
        return module
    if member.name.endswith("Error"):
        return "Errors"
    methods = [
        name for name, each in member.all_members.items() if each.is_function and name[0] != "_"
    ]
    return member.name if len(methods) >= LARGE_CLASS_METHODS_MIN else module


def write_api_pages() -> list[str]:
    """Write the pages that mkdocstrings fills from the docstrings, and return their paths."""
    package = griffe.load("corfu", search_paths=[ROOT], allow_inspection=False)
    blocks: dict[str, list[str]] = {}
    for name in PUBLIC_MODULES:
        module = package.modules_collection[name]
        options = "{members: false, show_root_heading: false}"
        blocks[name] = [f"::: {name}\n    options: {options}"]
        members = [module[export] for export in module.exports]
        for member in sorted(members, key=lambda each: not each.is_function):
            if not member.is_module:
                title = api_page_title(name, member)
                options = json.dumps({"inherited_members": title != "Errors"})
                block = f"::: {name}.{member.name}\n    options: {options}"
                blocks.setdefault(title, []).append(block)
    (PAGES / "api").mkdir()
    paths = [f"api/{title.lower().replace('.', '-')}.md" for title in blocks]
    for path, (title, page) in zip(paths, blocks.items(), strict=True):
        (PAGES / path).write_text("\n\n".join([f"# {title}", *page]) + "\n", encoding="utf-8")
    return paths


def main() -> int:
    """Build the site from scratch, and return Zensical's exit status."""
    if BUILD.exists():
        shutil.rmtree(BUILD)
    sections = {**page_sections(copy_pages()), "Python API": write_api_pages()}
    navigation = [{"Overview": OVERVIEW}, *({title: each} for title, each in sections.items())]
    settings = Path(__file__).with_name("mkdocs.yml").read_text(encoding="utf-8")
    (BUILD / "mkdocs.yml").write_text(f"{settings}nav: {json.dumps(navigation)}\n")
    return subprocess.call([sys.executable, "-m", "zensical", "build", "--strict"], cwd=BUILD)


if __name__ == "__main__":
    sys.exit(main())
