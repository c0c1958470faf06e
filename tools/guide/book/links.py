"""An mdBook preprocessor that makes the links of the repository work in the book.

A page may link to any file of the repository, but mdBook renders only the pages of SUMMARY.md. This script adds each
other linked file to the book as a chapter under `files/`, and points the link there. The book thus needs no server
that hosts the repository.
"""

import json
import posixpath
import re
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
# A code block or a code span, which stays as it is, or else the target of a link.
CODE_OR_LINK = re.compile(r"^ *```.*?^ *```$|`[^`]*`|\]\((?P<path>[^)#:\s]+)(?P<anchor>#[^)\s]*)?\)", re.M | re.S)
LANGUAGES = {".rs": "rust", ".yml": "yaml", ".yaml": "yaml", ".toml": "toml", ".json": "json", ".service": "ini"}


def chapters(items):
    for item in items:
        if isinstance(item, dict) and "Chapter" in item:
            yield item["Chapter"]
            yield from chapters(item["Chapter"]["sub_items"])


def place(path):
    """Returns the path in the book of a path in the repository."""
    if path.startswith("docs/") and (ROOT / path).is_file():
        return path.removeprefix("docs/")
    # mdBook would rename README.md to index.html, but not the links to it.
    return "files/" + path.removesuffix(".md").replace("README", "overview") + ".md"


def render(path):
    """Returns the Markdown for a file or a directory."""
    file = ROOT / path
    if file.is_dir():
        names = sorted(entry.name for entry in file.iterdir())
        return f"# {path}\n\n" + "".join(f"- [{name}]({name})\n" for name in names)
    if file.suffix == ".md":
        return file.read_text()
    return f"# {path}\n\n`````{LANGUAGES.get(file.suffix, 'text')}\n{file.read_text()}`````\n"


def relink(chapter, path, queue):
    """Rewrites the links of the chapter that shows `path`, and appends the linked paths to `queue`."""
    base = path if (ROOT / path).is_dir() else posixpath.dirname(path)

    def replace(match):
        if not match["path"]:
            return match[0]
        target = posixpath.normpath(posixpath.join(base, match["path"]))
        if not (ROOT / target).exists():
            sys.exit(f"{path}: the link target {match['path']} does not exist")
        if place(target).endswith(".md"):
            queue.append(target)
        relative = posixpath.relpath(place(target), posixpath.dirname(chapter["path"]) or ".")
        return f"]({relative}{match['anchor'] or ''})"

    if (ROOT / path).is_dir() or path.endswith(".md"):
        chapter["content"] = CODE_OR_LINK.sub(replace, chapter["content"])


def main():
    _context, book = json.load(sys.stdin)
    listed, queue, added = list(chapters(book["items"])), [], {}
    for chapter in listed:
        if chapter["path"]:
            relink(chapter, "docs/" + chapter["path"], queue)
    known = {chapter["path"] for chapter in listed}
    # The last entry of SUMMARY.md gets the added chapters.
    parent = listed[-1]
    for path in queue:
        if path not in added and place(path) not in known:
            added[path] = dict(name=path, content=render(path), number=None, sub_items=[], path=place(path),
                               source_path=None, parent_names=[parent["name"]])
            relink(added[path], path, queue)
    for number, path in enumerate(sorted(added), 1):
        parent["sub_items"].append({"Chapter": added[path] | {"number": parent["number"] + [number]}})
    json.dump(book, sys.stdout)


# mdBook first asks whether the script supports a renderer, with `supports NAME`.
if len(sys.argv) == 1:
    main()
