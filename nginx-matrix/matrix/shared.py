"""Keeps a distribution's unpacked packages where every clone finds them at the same path.

Bazel's commands name that path, and so does the server that they build. Within a clone's own
repository, no other clone could use the cached results.
"""

import hashlib
import os
import shutil
import tempfile
from pathlib import Path


def folder() -> Path:
    """The matrix's cache if one is named, and otherwise one in the user's cache folder."""
    if named := os.environ.get("GABION_MATRIX_CACHE"):
        return Path(named).absolute() / "roots"
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "gabion/roots"


def copy_of(root: Path) -> Path:
    """A copy of `root` that never changes: its name depends on the versions of its packages."""
    digest = hashlib.sha256((root / ".versions").read_bytes()).hexdigest()[:16]
    copy = folder() / f"{root.name}-{digest}"
    if not copy.is_dir():
        copy.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=copy.parent) as scratch:
            partial = shutil.copytree(root, Path(scratch) / "root", symlinks=True)
            try:
                partial.rename(copy)
            except OSError:
                if not copy.is_dir():  # otherwise another clone was faster
                    raise
    return copy
