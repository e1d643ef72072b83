"""Joins the copies of the Node package that several machines built for tools/release."""

import io
import json
import tarfile
from pathlib import Path

MANIFEST = "package/package.json"


def join_node_packages(copies: list[Path], out: Path) -> None:
    """Each copy depends only on its own processor's gabiond. The result depends on them all."""
    optional: dict[str, str] = {}
    for path in copies:
        with tarfile.open(path) as archive:
            if content := archive.extractfile(MANIFEST):
                optional |= json.load(content)["optionalDependencies"]
    with tarfile.open(copies[0]) as source, tarfile.open(out, "w:gz") as joined:
        for entry in source:
            content = source.extractfile(entry)
            if content and entry.name == MANIFEST:
                manifest = json.load(content) | {"optionalDependencies": optional}
                data = (json.dumps(manifest, indent=2) + "\n").encode()
                entry.size, content = len(data), io.BytesIO(data)
            joined.addfile(entry, content)
