"""Clones share unpacked packages exactly when their versions agree."""

import os
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from matrix import shared


class SharedRoots(unittest.TestCase):
    def test_the_path_depends_on_the_versions_and_not_on_the_clone(self):
        with tempfile.TemporaryDirectory() as scratch:
            def copy(clone, versions):
                root = Path(scratch, clone, "debian-12")
                root.mkdir(parents=True)
                (root / ".versions").write_text(versions)
                return shared.copy_of(root)

            with mock.patch.dict(os.environ, GABION_MATRIX_CACHE=f"{scratch}/cache"):
                first = copy("one", "nginx 1")
                self.assertEqual(copy("two", "nginx 1"), first)
                newer = copy("three", "nginx 2")
            self.assertEqual((first / ".versions").read_text(), "nginx 1")
            self.assertEqual((newer / ".versions").read_text(), "nginx 2")
