"""Checks that the links, anchors and images of the built manual lead to something in the site.

    python3 tools/ship/manual_links.py SITE

tools/tidy checks the Markdown as GitHub reads it; mdBook derives paths and anchors in its own way.
Links to other hosts are not followed.
"""

import os
import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit


class Page(HTMLParser):
    """The anchors and links of an HTML file."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: set[str] = set()
        self.feed(path.read_text(encoding="utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name == "id":
                self.anchors.add(value)
            elif value and name in ("href", "src"):
                self.links.add(value)


def broken_links(site: Path) -> list[str]:
    """A message for each broken link of the site at the absolute path `site`."""
    pages = {path: Page(path) for path in site.rglob("*.html")}
    if site / "index.html" not in pages:
        return ["index.html: the site has no home page"]
    broken = []
    for path, page in sorted(pages.items()):
        for link in sorted(page.links):
            url = urlsplit(link)
            if url.scheme or url.netloc:
                continue
            target = Path(os.path.normpath(path.parent / (unquote(url.path) or path.name)))
            anchors = pages[target].anchors if target in pages else set()
            if not target.is_relative_to(site) or not target.is_file():
                broken.append(f"{path.relative_to(site)}: `{link}` is not in the site")
            elif url.fragment and unquote(url.fragment) not in anchors:
                broken.append(f"{path.relative_to(site)}: `{link}` has no such anchor")
    return broken


def main() -> int:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    broken = broken_links(Path(sys.argv[1]).resolve())
    for message in broken:
        print(message, file=sys.stderr)
    return 1 if broken else 0


if __name__ == "__main__":
    sys.exit(main())
