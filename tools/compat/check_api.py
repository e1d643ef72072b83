"""Compares the public API in two directories of rustdoc JSON. Run by tools/check-api.

Each API is reduced to named facts. A string, such as a signature, must stay the same. A set holds
what users have to supply or handle, such as bounds or an exhaustive enum's variants, and must not
grow. Not compared: lifetimes other than 'static, auto traits other than Send and Sync, the auto
traits of returned futures and `impl Trait` types, type inference, and third-party versions.
Whatever can be reached only through a module named `internal`, or through an item or a crate that
is marked unstable, is skipped. So to mark an item that was released without the mark is to remove
it.
"""

import gc
import json
import re
import sys
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

Json = Any
Fact = tuple[str, str | set[str]]
OPEN = "a private field or #[non_exhaustive]"
REMOVED = "<removed>"
# Stands before the name of a marked item in paths and in the names of facts.
UNSTABLE = "::<unstable>"
INTERNAL = re.compile(rf"::internal\b(?!\()|{UNSTABLE}")
TYPES = ("struct", "enum", "union", "trait", "type_alias")


def tagged(value: Json) -> tuple[str, Json]:
    """Splits a serialized Rust enum into its variant and contents."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


def parameters(inner: Json) -> list[Json]:
    return [p for p in inner["generics"]["params"] if "lifetime" not in p["kind"]]


def mark(entry: Json) -> str:
    """UNSTABLE if the item is #[doc(hidden)] and its documentation says "Unstable", else ''."""
    if not entry or not re.search(r"\bUnstable\b", entry["docs"] or ""):
        return ""
    return UNSTABLE if "#[doc(hidden)]" in json.dumps(entry["attrs"]) else ""


class Api:
    """The library crates of one workspace. An item is a pair of its crate's name and its id."""

    def __init__(self, directory: Path) -> None:
        self.crates = {p.stem: json.loads(p.read_bytes()) for p in directory.glob("*.json")}
        if not self.crates:
            sys.exit(f"error: no rustdoc JSON in {directory}")
        self.definitions = {
            (entry["kind"], *entry["path"]): (crate, int(number))
            for crate, doc in self.crates.items()
            for number, entry in doc["paths"].items()
            if entry["crate_id"] == 0 and number in doc["index"]
        }
        root_items = [(crate, doc["root"]) for crate, doc in self.crates.items()]
        roots = [(root[0] + mark(self.get(root)), root) for root in root_items]
        found = roots + [x for crate, root in roots for x in self.walk(crate, (root,))]
        found.sort(key=lambda x: (x[0].split("::")[0] != x[1][0], x[0].count(":"), x[0]))
        found.sort(key=lambda x: bool(INTERNAL.search(x[0])))
        self.paths = [path for path, _ in found]
        self.public = {path: item for path, item in found if not INTERNAL.search(path)}
        self.names = {item: path for path, item in reversed(found)}
        self.released_parameters: dict[str, int] = {}

    def get(self, item: tuple[str, int]) -> Json:
        return self.crates[item[0]]["index"].get(str(item[1]))

    def inner(self, item: tuple[str, int]) -> tuple[str, Json]:
        return tagged(self.get(item)["inner"] if self.get(item) else "third-party item")

    def resolve(self, crate: str, number: int) -> tuple[str, int]:
        """Finds the definition of an item that may be in another crate of the workspace."""
        entry = self.crates[crate]["paths"].get(str(number))
        key = (entry["kind"], *entry["path"]) if entry and entry["crate_id"] else ()
        return self.definitions.get(key, (crate, number))

    def walk(self, path: str, parents: tuple[Json, ...]) -> Iterator[tuple[str, tuple[str, int]]]:
        """Yields every public path below the last parent, following re-exports."""
        crate, module = parents[-1][0], self.inner(parents[-1])[1] or {}
        for number in module.get("items", module.get("variants", [])):
            item, name = (crate, number), self.get((crate, number))["name"]
            kind, use = self.inner(item)
            if kind == "use":
                item, name = self.resolve(crate, use["id"]), use["name"]
            glob = kind == "use" and use["is_glob"]
            kind = self.inner(item)[0]
            prefix = path + (mark(self.get((crate, number))) or mark(self.get(item)))
            if not glob:
                # A function or macro may have the same name as a module.
                yield f"{prefix}::{name}" + {"function": "()", "macro": "!"}.get(kind, ""), item
            if (glob or kind == "module") and item not in parents:
                yield from self.walk(prefix if glob else f"{prefix}::{name}", (*parents, item))

    def facts(self) -> Iterator[Fact]:
        return (fact for fact in self.all_facts() if not INTERNAL.search(fact[0]))

    def all_facts(self) -> Iterator[Fact]:
        for path, item in self.public.items():
            yield path, self.name(item)
        for item, name in self.names.items():
            yield from Scope(self, item[0], {}).item(f"{name} ", item[1])
        for crate, doc in self.crates.items():
            for entry in doc["index"].values():
                if (impl := entry["inner"].get("impl")) and not impl["blanket_impl"]:
                    yield from Scope(self, crate, {}).impl(impl)

    def name(self, item: tuple[str, int]) -> str:
        path = self.crates[item[0]]["paths"].get(str(item[1]), {"path": ["<private>"]})["path"]
        return self.names.get(item, path[-1]) if self.get(item) else "::".join(path)


@dataclass
class Scope:
    """Prints one crate's types, with aliases expanded and generic parameters numbered."""

    api: Api
    crate: str
    generics: dict[str, str]

    def join(self, values: list[Json], separator: str = ", ") -> str:
        return separator.join(filter(None, map(self.show, values)))

    def show(self, value: Json) -> str:
        kind, x = tagged(value or {"tuple": []})
        match kind:
            case "resolved_path":
                return self.path(x)
            case "generic" | "primitive":
                return str(self.generics.get(x, x))
            case "lifetime" | "outlives" | "use":
                return "'static" if x == "'static" else ""
            case "type" | "equality":
                return self.show(x)
            case "const" | "constant":
                return str(self.generics.get(x["expr"], x["expr"]))
            case "tuple" | "slice":
                return f"({self.join(x)})" if kind == "tuple" else f"[{self.show(x)}]"
            case "array":
                return f"[{self.show(x['type'])}; {self.generics.get(x['len'], x['len'])}]"
            case "borrowed_ref" | "raw_pointer":
                sign = "*" if kind == "raw_pointer" else "&"
                static = "'static " * (x.get("lifetime") == "'static")
                return f"{sign}{static}{'mut ' * x['is_mutable']}{self.show(x['type'])}"
            case "trait_bound":
                return ("?" if x["modifier"] == "maybe" else "") + self.path(x["trait"])
            case "impl_trait" | "constraint":
                return "impl " + " + ".join(sorted(filter(None, map(self.show, x))))
            case "dyn_trait":
                return "dyn " + " + ".join(sorted(self.path(t["trait"]) for t in x["traits"]))
            case "qualified_path":
                return f"{self.show(x['self_type'])}::{x['name']}"
            case "function_pointer":
                inputs = self.join([t for _, t in x["sig"]["inputs"]])
                marks = "".join(f"{m} " for m in ("async", "unsafe") if x["header"][f"is_{m}"])
                return f"{marks}fn({inputs}) -> {self.show(x['sig']['output'])}"
        sys.exit(f"error: unknown kind of type in rustdoc's JSON: {value}")

    def path(self, path: Json) -> str:
        item = self.api.resolve(self.crate, path["id"])
        name, (kind, inner) = self.api.name(item), self.api.inner(item)
        style, given = tagged(path["args"] or {"": {"args": [], "constraints": []}})
        if style == "parenthesized":
            return f"{name}({self.join(given['inputs'])}) -> {self.show(given['output'])}"
        args = [self.show(a) for a in given["args"] if "lifetime" not in a]
        if kind in TYPES:
            scope, defaults = Scope(self.api, item[0], {}), []
            for i, p in enumerate(parameters(inner)):
                defaults.append(scope.default(p))
                scope.generics[p["name"]] = args[i] if i < len(args) else defaults[i]
            if kind == "type_alias":
                return scope.show(inner["type"])
            while args and args[-1] == defaults[len(args) - 1]:
                args.pop()
        args += [f"{c['name']} = {self.show(c['binding'])}" for c in given["constraints"]]
        return f"{name}<{', '.join(args)}>" if args else name

    def default(self, parameter: Json) -> str:
        value = tagged(parameter["kind"])[1]["default"]
        return self.show(value) if isinstance(value, dict) else value or ""

    def added(self, item: tuple[str, int]) -> list[str]:
        """For each parameter of a type: its default if the release lacks it, otherwise ''."""
        kind, inner = self.api.inner(item)
        declared = parameters(inner) if kind in TYPES else []
        old = self.api.released_parameters.get(self.api.name(item), len(declared))
        scope = Scope(self.api, item[0], {p["name"]: f"T{i}" for i, p in enumerate(declared)})
        return [scope.default(p) if i >= old else "" for i, p in enumerate(declared)]

    def enter(self, inner: Json, fixed: dict[str, str]) -> tuple[Scope, set[str]]:
        """Adds an item's generic parameters, and returns the bounds on those not `fixed`."""
        free = [p for p in parameters(inner) if not fixed.get(p["name"])]
        free = [p for p in free if not tagged(p["kind"])[1].get("is_synthetic")]
        numbered = {p["name"]: f"T{i}" for i, p in enumerate(free, len(self.generics))}
        scope = replace(self, generics=self.generics | fixed | numbered)
        pairs = [({"generic": p["name"]}, tagged(p["kind"])[1].get("bounds", [])) for p in free]
        for predicate in inner["generics"]["where_predicates"]:
            if (p := predicate.get("bound_predicate")) and not fixed.get(p["type"].get("generic")):
                pairs.append((p["type"], p["bounds"]))
        pairs.append(({"generic": "Self"}, inner.get("bounds", [])))
        shown = [(scope.show(t), scope.show(b)) for t, bounds in pairs for b in bounds]
        return scope, {f"{t}: {b}" for t, b in shown if b and b[0] != "?"} | {*numbered.values()}

    def item(self, key: str, number: int) -> Iterator[Fact]:
        entry, (kind, x) = self.api.get((self.crate, number)), self.api.inner((self.crate, number))
        scope, description = self, kind
        if kind in (*TYPES, "function"):
            names = [p["name"] for p in parameters(x)]
            added = zip(names, self.added((self.crate, number)), strict=False)
            scope, bounds = self.enter(x, {name: default for name, default in added if default})
            yield f"{key}(generics)", bounds
        if kind == "function":
            description = scope.show({"function_pointer": x})
            if x["header"]["is_const"]:
                yield f"{key}(const)", "const fn"
        elif kind == "struct_field":
            description = scope.show(x)
        elif kind in ("constant", "static", "assoc_const", "assoc_type", "type_alias"):
            description = scope.show(x["type"]).replace("'static ", "")
        elif kind in ("struct", "enum", "union", "variant", "trait"):
            shape, body = tagged(x.get("kind", {"": x}))
            if isinstance(body, dict):
                ids = next(body[k] for k in ("fields", "variants", "items") if k in body)
                # A tuple's private fields are already listed as None.
                body = [*ids, None] if body.get("has_stripped_fields") else ids
            members = {n: self.api.get((self.crate, n)) for n in body or [] if n is not None}
            required = {m["name"] for m in members.values() if not has_default(m)}
            closed = None not in (body or []) and "non_exhaustive" not in entry["attrs"]
            yield f"{key}(members)", required if closed else required | {OPEN}
            if closed and shape:
                yield f"{key}(constructor)", shape
            if x.get("is_dyn_compatible"):
                yield f"{key}(dyn)", "dyn compatible"
            for n, member in members.items():
                separator = "." if "struct_field" in member["inner"] else "::"
                yield from scope.item(f"{key.strip()}{mark(member)}{separator}{member['name']} ", n)
        yield f"{key}(type)", description

    def impl(self, impl: Json) -> Iterator[Fact]:
        fixed = {}
        if (path := impl["for"].get("resolved_path")) and path["args"]:
            args = [a for a in path["args"]["angle_bracketed"]["args"] if "lifetime" not in a]
            added = zip(args, self.added(self.api.resolve(self.crate, path["id"])), strict=False)
            fixed = {a.get("type", {}).get("generic"): default for a, default in added if default}
        scope, bounds = self.enter(impl, fixed)
        owner = scope.generics["Self"] = scope.show(impl["for"])
        # Pads the scope, so that a method's parameters have the same numbers in both APIs.
        scope.generics.update({str(i): "" for i in range(len(scope.generics), 10)})
        if impl["trait"]:
            trait = scope.path(impl["trait"])
            if impl["is_negative"] or impl["is_synthetic"] and trait[-4:] not in ("Send", "Sync"):
                return
            owner = f"<{owner} as {trait}>"
            yield f"{owner} (impl)", bounds
        for number in impl["items"]:
            member = self.api.get((self.crate, number))
            if not impl["trait"] or "assoc_type" in member["inner"]:
                for key, fact in scope.item(f"{owner}{mark(member)}::{member['name']} ", number):
                    yield key, fact | bounds if isinstance(fact, set) else fact


def has_default(member: Json) -> bool:
    kind, x = tagged(member["inner"])
    key = {"function": "has_body", "assoc_const": "value", "assoc_type": "type"}.get(kind)
    return bool(key and x[key])


def differences(old: Api, new: Api) -> Iterator[tuple[str, str]]:
    """Yields the name of each fact that no longer holds, and what became of it."""
    # Whatever a released path now refers to takes its released name.
    kept = {item: new.public[p] for p, item in reversed(old.public.items()) if p in new.public}
    renamed = {now: old.names[item] for item, now in kept.items()}
    new.names |= renamed
    for item in old.names:
        old.names[item] = renamed[kept[item]] if item in kept else REMOVED
        kind, inner = old.inner(item)
        if kind in TYPES:
            new.released_parameters[old.names[item]] = len(parameters(inner))
    current, gone = dict(new.all_facts()), old.public.keys() - new.public.keys()
    marked = {key.replace(UNSTABLE, "") for key in [*current, *new.paths] if UNSTABLE in key}
    for key, was in old.facts():
        now = current.get(key)
        if now is None:
            # A removed item is reported once, not for each of its facts and children.
            implied = REMOVED in key or key.rpartition("::")[0] in gone
            if not implied and not key.endswith(("(generics)", "(members)")):
                yield key, "marked unstable, but released as stable" if key in marked else "removed"
        elif isinstance(was, set) and isinstance(now, set):
            if OPEN not in was and now - was:
                yield key, "gained " + ", ".join(sorted(now - was))
        elif was != now:
            yield key, f"was {was}, is {now}"


def additions(old: Api, new: Api) -> Iterator[tuple[str, str]]:
    """Yields each new path, method, field and variant. Call it after `differences`."""

    def names(api: Api) -> set[str]:
        members = {k.removesuffix(" (type)") for k, _ in api.facts() if k.endswith(" (type)")}
        return api.public.keys() | {name for name in members if " as " not in name}

    added = names(new) - names(old)
    for name in added:
        # A new item is reported once, not for each of its members.
        parent = re.sub(r"(<.*>)?(::|\.)[^:.]+$", "", name)
        if parent == name or parent not in added:
            yield name, "new, and public for ever once released"


def compare(tree: Path, releases: tuple[Path, ...]) -> Iterator[tuple[str, str, str]]:
    """Yields name, difference and release. Each directory has a subdirectory per feature set."""
    for release in releases:
        for features in sorted(release.iterdir()):
            old, new = Api(features), Api(tree / features.name)
            found = list(differences(old, new))
            if features.name == "minimal":
                # The other crates enable the features that they need.
                found = [each for each in found if re.match(r"<?gabion(_discovery)?\b", each[0])]
            if release == releases[-1] and features.name == "default":
                found += additions(old, new)
            for key, difference in found:
                yield key, difference, f"{release.name[:7]}, {features.name} features"


def main(accepted_file: Path, tree: Path, *releases: Path) -> int:
    accepted = tomllib.loads(accepted_file.read_text())
    found = {(key, difference): since for key, difference, since in compare(tree, releases)}
    problems = [f"{k}: {d} (since {r})" for (k, d), r in found.items() if k not in accepted]
    unused = accepted.keys() - {key for key, _ in found}
    problems += [f"{key}: no longer differs; remove it from {accepted_file}" for key in unused]
    for problem in sorted(problems):
        print(problem)
    return 1 if problems else 0


if __name__ == "__main__":
    gc.disable()  # Collecting while the JSON loads takes most of the run time.
    sys.exit(main(*map(Path, sys.argv[1:])))
