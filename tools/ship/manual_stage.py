"""Gathers the manual, and everything that it links to, into a book for mdBook.

    python3 tools/ship/manual_stage.py BOOK

Pages keep their paths in the repository. A linked source file or directory becomes a page below
`files`, so the site needs no address of the repository. Fails if docs/SUMMARY.md lacks a page.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

SUMMARY = Path("docs/SUMMARY.md")
FILES = Path("files")
FILES_INDEX = FILES / "index.md"
IMAGES = (".png", ".svg")
# Code matches first, so that what looks like a link inside it stays as it is.
CODE_OR_LINK = re.compile(
    r"^ *```.*?^ *```|`[^`\n]*`|\]\((?P<path>[^)\s#:]+)(?P<anchor>#[^)\s]*)?\)",
    re.MULTILINE | re.DOTALL,
)


class Book:
    """Copies files from the repository at `root` to `src`, following their links."""

    def __init__(self, root: Path, src: Path) -> None:
        self.root = root
        self.src = src
        # From a path in the repository to its path in the book.
        self.places: dict[Path, Path] = {}

    def add(self, path: Path) -> Path:
        """Adds a file or directory, unless the book has it, and returns its path in the book."""
        if (self.root / path / "README.md").is_file():
            path /= "README.md"
        if path == SUMMARY:
            return self.add_page(path, Path("contents.md"))
        if path.suffix == ".md":
            return self.add_page(path, path)
        if path.suffix in IMAGES:
            self.write(path, (self.root / path).read_bytes())
            return path
        return self.add_page(path, FILES / f"{path}.md")

    def add_page(self, path: Path, place: Path) -> Path:
        if path not in self.places:
            self.places[path] = place
            self.write(place, self.markdown(path, place).encode())
        return place

    def markdown(self, path: Path, place: Path) -> str:
        if (self.root / path).is_dir():
            return self.relink(self.listing(path), path, place)
        text = (self.root / path).read_text(encoding="utf-8")
        if path.suffix == ".md":
            return self.relink(text, path.parent, place)
        return f"# `{path}`\n\n``````{path.suffix[1:] or 'text'}\n{text.rstrip()}\n``````\n"

    def listing(self, directory: Path) -> str:
        """Lists tracked files only, since the guides create tokens beside their examples."""
        tracked = subprocess.check_output(["git", "ls-files", "-z"], cwd=self.root / directory)
        names = sorted({Path(name).parts[0] for name in tracked.decode().split("\0") if name})
        lines = [f"# `{directory}`", ""]
        for name in names:
            is_directory = (self.root / directory / name).is_dir()
            lines.append(f"- `{name}/`" if is_directory else f"- [`{name}`]({name})")
        return "\n".join(lines) + "\n"

    def relink(self, text: str, directory: Path, place: Path) -> str:
        """Adds what `text` links to from `directory`, and makes its links work from `place`."""

        def replace(match: re.Match[str]) -> str:
            if not match["path"]:
                return match[0]
            target = Path(os.path.normpath(directory / match["path"]))
            if target.is_absolute() or ".." in target.parts or not (self.root / target).exists():
                return match[0]  # the check of the site reports it
            link = os.path.relpath(self.add(target), place.parent)
            return f"]({link}{match['anchor'] or ''})"

        return CODE_OR_LINK.sub(replace, text)

    def write(self, place: Path, content: bytes) -> None:
        (self.src / place).parent.mkdir(parents=True, exist_ok=True)
        (self.src / place).write_bytes(content)


def stage(root: Path, out: Path) -> list[Path]:
    """Writes the book to `out`, and returns the pages under docs that the summary lacks."""
    for folder in ("src", "site"):
        shutil.rmtree(out / folder, ignore_errors=True)
    book = Book(root, out / "src")
    source = (root / SUMMARY).read_text(encoding="utf-8")
    summary = book.relink(source, SUMMARY.parent, Path("SUMMARY.md"))
    listed = {Path(match["path"]) for match in CODE_OR_LINK.finditer(summary) if match["path"]}

    # mdBook renders only what its summary has.
    unlisted = sorted(item for item in book.places.items() if item[1] not in listed)
    summary += f"\n# Appendix\n\n- [Linked files]({FILES_INDEX})\n"
    index = "# Linked files\n\nThe files of the repository that the manual links to.\n\n"
    for path, place in unlisted:
        summary += f"  - [`{path}`]({place})\n"
        index += f"- [`{path}`]({os.path.relpath(place, FILES)})\n"
    book.write(Path("SUMMARY.md"), summary.encode())
    book.write(FILES_INDEX, index.encode())
    for name in ("book.toml", "book.css"):
        shutil.copyfile(root / "docs" / name, out / name)

    pages = {page.relative_to(root) for page in root.glob("docs/**/*.md")}
    return sorted(pages - listed - {SUMMARY})


def main() -> int:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    missing = stage(Path(__file__).resolve().parents[2], Path(sys.argv[1]))
    for page in missing:
        print(f"{page}: add this page to {SUMMARY}", file=sys.stderr)
    return 1 if missing else 0


if __name__ == "__main__":
    sys.exit(main())
