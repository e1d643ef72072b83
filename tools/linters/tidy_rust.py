"""The checks of tools/tidy that keep Rust code readable and each algorithm in one place."""

import re
from collections.abc import Iterator

# The only product files that may name the variants of `Algorithm` and `Plan`.
ALGORITHM_FILES = ("rust/rule/src/algorithm.rs", "rust/admit/src/plan.rs",
                   "rust/table/src/algorithm.rs")
VARIANT = re.compile(r"\b(?:Algorithm|Plan)::(?:Window\b|TokenBucket\b|Gcra\b|[*{])")
TEST_MODULE = re.compile(r"^#\[cfg\(test\)\]\n(?:#\[[^\n]*\n)*mod \w+ \{$.*?^\}", re.M | re.S)

WORDING_EXEMPT = "rust/nginx/src/ffi/"
FIRST_PERSON = re.compile(r"\bI(?: |\n *//[/!]? )(?:own|promise|never)\b")
TEST = re.compile(r"#\[(?:tokio::)?test\b")
NUMBERED_TEST = re.compile(r"\bfn case_\d")


def is_product(path: str) -> bool:
    """Excludes rust/testing, whose oracles have to implement each algorithm on their own."""
    return bool(re.match(r"rust/[^/]+/src/", path) and not re.search(r"/tests(/|\.rs$)", path))


def lines_of(pattern: re.Pattern[str], text: str) -> Iterator[int]:
    return (text.count("\n", 0, match.start()) + 1 for match in pattern.finditer(text))


def violations(path: str, text: str, code: str) -> Iterator[tuple[int, str]]:
    """The line and reason of each violation. `code` is `text` without comments and literals."""
    if is_product(path) and path not in ALGORITHM_FILES:
        product = TEST_MODULE.sub(lambda match: "\n" * match[0].count("\n"), code)
        for line in lines_of(VARIANT, product):
            yield line, "names an algorithm's variant: call a method of `Algorithm` or `Plan`"
    if path.endswith("/src/main.rs"):
        for line in lines_of(TEST, code):
            yield line, "a test in main.rs, which has `test = false`: move it to the library"
    if not path.startswith(WORDING_EXEMPT):
        for line in lines_of(FIRST_PERSON, text):
            yield line, "a comment in the first person: write a third-person summary"
        for line in lines_of(NUMBERED_TEST, code):
            yield line, "a numbered test: name it for the behaviour that it checks"
