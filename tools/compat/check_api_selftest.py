"""Plants breaking and compatible changes in a tiny workspace. Run by `tools/check-api --self-test`.

Each case is a module of the crate `top`, which depends on `base`.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

MARK = '#[doc = "Unstable."] #[doc(hidden)] '

# Pairs of released and current source, with `+` for `pub` and `@` for the mark.
BASE = (
    "+struct Kept;",
    "+struct Kept; mod private { +struct Moved(+u8); +fn moved(_: u16) {} } +use private::*;",
)

# The mark on what was released without it.
REFUSED = {
    "marked_function": ("+fn f() {}", "@+fn f() {}"),
    "marked_hidden": ("#[doc(hidden)] +fn f() {}", "@+fn f() {}"),
    "marked_method": ("+struct S; impl S { +fn f() {} }", "+struct S; impl S { @+fn f() {} }"),
    "marked_type": ("+struct S;", "@+struct S;"),
    "marked_module": ("+mod m { +fn f() {} }", "@+mod m { +fn f() {} }"),
    "marked_reexport": ("+use base::Kept;", "@+use base::Kept;"),
    "marked_field": ("+struct S { +a: u8 }", "+struct S { @+a: u8 }"),
    "marked_variant": ("+enum E { A }", "+enum E { @A }"),
}
BREAKING = REFUSED | {
    "hidden_variant": ("+enum E { A }", "+enum E { A, @B }"),
    "hidden_required": ("+trait T {}", "+trait T { @fn f(&self); }"),
    "removed": ("+fn f() {}", "fn f() {}"),
    "reexport": ("+use base::Kept;", ""),
    "other_type": ("+struct A; +use A as B;", "+struct A; +struct B;"),
    "parameter": ("+fn f(_: u8) {}", "+fn f(_: u16) {}"),
    "result": ("+fn f() -> Option<u8> { None }", "+fn f() -> Option<i8> { None }"),
    "moved_and_changed": ("+fn moved(_: u8) {}", "+use base::moved;"),
    "merged": ("+fn a(_: u8) {} +fn b(_: i8) {}", "+fn b(_: i8) {} +use b as a;"),
    "hidden": ("#[doc(hidden)] +fn f(_: u8) {}", "#[doc(hidden)] +fn f(_: u16) {}"),
    "receiver": ("+struct S; impl S { +fn f(&self) {} }", "+struct S; impl S { +fn f(self) {} }"),
    "method": ("+struct S; impl S { +fn f() {} }", "+struct S;"),
    "bound": ("+fn f<T>(_: T) {}", "+fn f<T>(_: T) where T: Send {}"),
    "impl_bound": (
        "+struct S<T>(T); impl<T> S<T> { +fn f() {} }",
        "+struct S<T>(T); impl<T: Copy> S<T> { +fn f() {} }",
    ),
    "new_parameter": ("+struct S(u8);", "+struct S<T>(T);"),
    "now_unsafe": ("+fn f() {}", "+unsafe fn f() {}"),
    "not_const": ("+const fn f() {}", "+fn f() {}"),
    "field": ("+struct S { +a: u8 }", "+struct S { +a: u16 }"),
    "new_field": ("+struct S { +a: u8 }", "+struct S { +a: u8, +b: u8 }"),
    "private_field": ("+struct S { +a: u8 }", "+struct S { +a: u8, b: u8 }"),
    "tuple_field": ("+struct S(+u8);", "+struct S(+u8, u8);"),
    "unit_struct": ("+struct S;", "+struct S {}"),
    "variant": ("+enum E { A }", "+enum E { A, B }"),
    "variant_field": ("+enum E { A { a: u8 } }", "+enum E { A { a: u8, b: u8 } }"),
    "non_exhaustive": ("+enum E { A }", "#[non_exhaustive] +enum E { A }"),
    "required": ("+trait T {}", "+trait T { fn f(&self); }"),
    "lost_default": ("+trait T { fn f(&self) {} }", "+trait T { fn f(&self); }"),
    "supertrait": ("+trait T {}", "+trait T: Send {}"),
    "not_dyn": ("+trait T {}", "+trait T { fn f<A>(&self) {} }"),
    "constant": ("+const C: u8 = 0;", "+const C: u16 = 0;"),
    "alias": ("+type A = u8;", "+type A = u16;"),
    "made_internal": ("+fn f() {}", "+mod internal { +fn f() {} }"),
    "through_internal": (
        "+mod internal { +fn f(_: u8) {} } +use internal::f;",
        "+mod internal { +fn f(_: u16) {} } +use internal::f;",
    ),
    "derive": ("#[derive(Clone)] +struct S;", "+struct S;"),
    "not_sync": ("+struct S(u8);", "+struct S(std::cell::Cell<u8>);"),
    "associated": (
        "+trait T { type A; } impl T for u8 { type A = u8; }",
        "+trait T { type A; } impl T for u8 { type A = i8; }",
    ),
}
COMPATIBLE = {
    "moved": ("+struct Moved(+u8); +fn f(_: Moved) {}", "+use base::*; +fn f(_: Moved) {}"),
    "renamed": ("+struct A; +fn f(_: A) {}", "+struct B; +use B as A; +fn f(_: B) {}"),
    "now_hidden": ("+mod m { +fn f() {} }", "#[doc(hidden)] +mod m { +fn f() {} }"),
    "through_alias": ("+fn f(_: Vec<u8>) {}", "+type A<T> = Vec<T>; +fn f(_: A<u8>) {}"),
    "respelled": ("+fn f<A: Copy>(_: &A) {}", "+const fn f<'a, B>(_: &'a B) where B: Copy {}"),
    "looser": ("+fn f<T: Copy>(_: T) {}", "+fn f<T>(_: T) {}"),
    "open_struct": ("+struct S { +a: u8, b: u8 }", "+struct S { +a: u8, +c: u8, d: u8 }"),
    "open_enum": ("#[non_exhaustive] +enum E { A }", "#[non_exhaustive] +enum E { A, B }"),
    "getter": ("+struct S { +a: u8 }", "+struct S { +a: u8 } impl S { +fn a(&self) {} }"),
    "provided": ("+trait T {}", "+trait T { fn f(&self) {} }"),
    "unstable": (
        "+mod internal { +fn f(_: u8) {} +fn gone() {} +struct S; impl S { +fn m() {} } }",
        "+mod internal { +fn f(_: u16) {} +fn new() {} +struct S; impl S { +fn n() {} } }",
    ),
    "new_with_mark": (
        "+struct S { +a: u8, b: u8 } +trait T {} #[non_exhaustive] +enum E {}",
        "+struct S { +a: u8, b: u8, @+c: u8 } +trait T { @fn f(&self) {} } "
        "#[non_exhaustive] +enum E { @A } impl S { @+fn f() {} } @+fn f() {} @+use base::Kept; "
        "@+struct N; impl N { +fn f() {} } @+mod m { +fn f() {} }",
    ),
    "released_with_mark": (
        "+struct S; impl S { @+fn f(_: u8) {} @+fn gone() {} } @#[derive(Clone)] +struct Gone;",
        "+struct S; impl S { @+fn f(_: u16) {} }",
    ),
    "stabilised": ("@+fn f() {}", "+fn f() {}"),
    "half_marked": ("", '#[doc(hidden)] +fn hidden() {} #[doc = "Unstable."] +fn shown() {}'),
    "defaulted": (
        "+struct S<A>(A); impl<A> S<A> { +fn f<X>(self, _: X) -> S<A> { self } }",
        "+struct S<A, B = u8>(A, B); impl<B: Copy, A> S<A, B> { +fn f<X>(self, _: X) -> Self "
        "{ self } }",
    ),
}
# Some of what the compatible changes make public.
ADDED = {"top::getter::S::a", "top::open_struct::S.c", "top::open_enum::E::B", "base::moved()"}
ADDED |= {"top::stabilised::f()", "top::half_marked::hidden()", "top::half_marked::shown()"}


def document(root, side):
    """Writes and documents one side of every case, and returns the directory of JSON."""
    cases = BREAKING | COMPATIBLE
    top = "\n".join(f"+mod {name} {{ {pair[side]} }}" for name, pair in cases.items())
    crates = [("base", BASE[side], ""), ("top", top, 'base.path = "../base"')]
    for name, source, dependencies in crates:
        (root / name / "src").mkdir(parents=True)
        (root / name / "src/lib.rs").write_text(source.replace("+", "pub ").replace("@", MARK))
        (root / name / "Cargo.toml").write_text(
            f'[package]\nname = "{name}"\nedition = "2021"\n[dependencies]\n{dependencies}'
        )
    (root / "Cargo.toml").write_text('[workspace]\nresolver = "2"\nmembers = ["base", "top"]')
    environment = os.environ | {"CARGO_TARGET_DIR": str(root / "target")}
    subprocess.run(["cargo", "doc", "--quiet", "--no-deps"], cwd=root, env=environment, check=True)
    (root / "api").mkdir()
    (root / "target/doc").rename(root / "api/default")
    return root / "api"


def check(accepted_file, accepted, current, released):
    """Returns the checker's exit code and the lines that it printed."""
    accepted_file.write_text("".join(f'"{key}" = "a reason"\n' for key in accepted))
    script = Path(__file__).with_name("check_api.py")
    command = [sys.executable, script, accepted_file, current, released]
    result = subprocess.run(command, stdout=subprocess.PIPE, text=True)
    return result.returncode, result.stdout.splitlines()


def main(root):
    released, current = document(root / "released", 0), document(root / "current", 1)
    accepted = root / "accepted.toml"
    code, lines = check(accepted, [], current, released)
    added = {line.split(": ")[0] for line in lines if ": new, and public" in line}
    assert ADDED <= added, f"not found: {ADDED - added}"
    assert not [name for name in added if "::internal" in name], added
    assert not [name for name in added if "_with_mark::" in name], added
    refusals = "".join(line for line in lines if ": marked unstable, but released" in line)
    assert {name for name in BREAKING if f"top::{name}::" in refusals} == REFUSED.keys(), refusals
    breaks = "".join(line for line in lines if ": new, and public" not in line)
    reported = {name for name in BREAKING | COMPATIBLE if f"top::{name}::" in breaks}
    assert not BREAKING.keys() - reported, f"not found: {BREAKING.keys() - reported}"
    assert not COMPATIBLE.keys() & reported, "\n".join(["a compatible change is reported:", *lines])
    assert code == 1
    keys = {line.split(": ")[0] for line in lines}
    assert check(accepted, keys, current, released) == (0, [])
    assert check(accepted, [], released, released) == (0, [])
    code, lines = check(accepted, ["stale"], released, released)
    assert code == 1 and lines[0].startswith("stale: no longer differs"), lines
    print(f"found {len(BREAKING)} breaking changes and allowed {len(COMPATIBLE)} compatible ones")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        main(Path(directory))
