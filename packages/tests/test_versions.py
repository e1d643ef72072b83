"""The packages carry gabiond, so they have its version."""

import json
import tomllib
import unittest
from pathlib import Path

PACKAGES = Path(__file__).resolve().parent.parent


class Versions(unittest.TestCase):
    def test_the_packages_have_the_version_of_cargo_toml(self):
        cargo = tomllib.loads((PACKAGES.parent / "Cargo.toml").read_text())
        python = tomllib.loads((PACKAGES / "python/pyproject.toml").read_text())
        node = json.loads((PACKAGES / "node/package.json").read_text())
        self.assertEqual(python["project"]["version"], cargo["workspace"]["package"]["version"])
        self.assertEqual(node["version"], cargo["workspace"]["package"]["version"])
