"""The two halves of tools/manual that need no mdBook, on a small repository and a small site."""

import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

TOOLS = Path(__file__).resolve().parents[1]


class InADirectory(unittest.TestCase):
    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def write(self, path, text=""):
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        (self.root / path).write_text(text)

    def run_script(self, script, folder):
        command = [sys.executable, script, self.root / folder]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        return done.returncode, done.stderr.splitlines()


class Staging(InADirectory):
    def setUp(self):
        super().setUp()
        for path in ["README.md", "docs/install.md", "docs/book.toml", "docs/book.css"]:
            self.write(path)
        (self.root / "tools/ship").mkdir(parents=True)
        self.write("docs/SUMMARY.md", "[Home](../README.md)\n\n- [Install](install.md)\n")
        self.write("example/app.py", "print(1)\n")
        shutil.copy(TOOLS / "ship/manual_stage.py", self.root / "tools/ship")
        for words in [["init"], ["add", "--all"]]:
            subprocess.run(["git", *words], cwd=self.root, capture_output=True, check=True)

    def stage(self):
        return self.run_script(self.root / "tools/ship/manual_stage.py", "book")

    def staged(self, path):
        return (self.root / "book/src" / path).read_text()

    def test_a_page_that_the_summary_lacks_fails_even_if_another_links_to_it(self):
        self.write("docs/install.md", "[b](dev/oracle.md)")
        self.write("docs/dev/oracle.md")
        message = "docs/dev/oracle.md: add this page to docs/SUMMARY.md"
        self.assertEqual(self.stage(), (1, [message]))

    def test_a_linked_file_becomes_a_page_and_code_stays_as_it_is(self):
        code = "`[a](../example)`\n```\n[a](../example)\n```\n"
        self.write("docs/install.md", code + "[`app`](../example/app.py) [home](../README.md#top)")
        self.assertEqual(self.stage(), (0, []))
        links = "[`app`](../files/example/app.py.md) [home](../README.md#top)"
        self.assertEqual(self.staged("docs/install.md"), code + links)
        self.assertIn("\nprint(1)\n", self.staged("files/example/app.py.md"))
        self.assertIn("(files/example/app.py.md)", self.staged("SUMMARY.md"))

    def test_a_linked_directory_brings_only_its_tracked_files(self):
        self.write("docs/install.md", "[all](../example)")
        self.write("example/admin.token", "secret")
        self.assertEqual(self.stage(), (0, []))
        listing = "# `example`\n\n- [`app.py`](example/app.py.md)\n"
        self.assertEqual(self.staged("files/example.md"), listing)
        self.assertEqual(list(self.root.glob("book/**/*token*")), [])


class Links(InADirectory):
    def check(self, html):
        self.write("outside.html")
        self.write("site/a b.png")
        self.write("site/index.html", '<h1 id="top">')
        self.write("site/docs/a.html", f'<h1 id="own">{html}')
        return self.run_script(TOOLS / "ship/manual_links.py", "site")

    def test_links_that_lead_somewhere_pass(self):
        html = '<a href="../index.html#top"><a href="#own"><a href="https://example.com/a#b">'
        self.assertEqual(self.check(html + '<img src="../a%20b.png">'), (0, []))

    def test_each_kind_of_broken_link_fails(self):
        for attribute, link, problem in [
            ("href", "b.html", "is not in the site"),
            ("href", "../../outside.html", "is not in the site"),
            ("href", "../docs", "is not in the site"),
            ("src", "gone.png", "is not in the site"),
            ("href", "#top", "has no such anchor"),
            ("href", "../index.html#own", "has no such anchor"),
        ]:
            expected = (1, [f"docs/a.html: `{link}` {problem}"])
            self.assertEqual(self.check(f'<a {attribute}="{link}">'), expected)

    def test_an_empty_site_fails(self):
        self.assertEqual(self.run_script(TOOLS / "ship/manual_links.py", "site")[0], 1)
