"""Checks that every local link of a built book leads to a file, and to an anchor in it.

Usage: python3 tools/guide/book/check.py target/book
"""

import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit


class Page(HTMLParser):
    def __init__(self, file):
        super().__init__()
        self.anchors, self.links = set(), []
        self.feed(file.read_text())

    def handle_starttag(self, tag, attributes):
        attributes = dict(attributes)
        self.anchors.add(attributes.get("id"))
        if tag in ("a", "img"):
            self.links.append(attributes.get("href") or attributes.get("src") or "")


book = Path(sys.argv[1]).resolve()
# The page for printing repeats all others.
pages = {file: Page(file) for file in book.rglob("*.html") if file.name != "print.html"}
checked, broken = 0, []
for file, page in pages.items():
    for link in page.links:
        url = urlsplit(link)
        if url.scheme or url.netloc:
            continue
        target = (file.parent / unquote(url.path)).resolve() if url.path else file
        has_anchor = not url.fragment or (target in pages and unquote(url.fragment) in pages[target].anchors)
        checked += 1
        if not (target.is_relative_to(book) and target.exists() and has_anchor):
            broken.append(f"{file.relative_to(book)}: broken link {link}")
print(*broken, f"{len(pages)} pages, {checked} links, {len(broken)} broken", sep="\n")
sys.exit(1 if broken or not checked else 0)
