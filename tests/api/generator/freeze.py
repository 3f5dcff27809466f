"""Turns rustdoc's JSON into programs that compile only while that API exists. `scripts/freeze-api` runs this.

The programs call each function with its signature, require each trait of each type, match each enum, read each field
and implement each trait. They leave out what is `#[doc(hidden)]`, and what the program of an earlier release has.
"""

import json
import re
import sys
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from printer import Json, Printer, Unnameable, angled, function, named_parameters

CRATE = "tower_idempotency"
# That of Rust 1.95. The format is not stable, so another one may need changes here.
FORMAT = 57

# Programs cannot rely on these traits.
NOT_API = {"Drop", "Freeze", "StructuralPartialEq", "UnsafeUnpin"}


def snake(name: str) -> str:
    return re.sub(r"(?<=[a-z0-9])(?=[A-Z])|::", "_", name).lower()


class Api:
    """Turns each public item into lines of a program."""

    def __init__(self, doc: Json) -> None:
        self.doc = doc
        self.paths = sorted(self.walk(self.item(doc["root"]), "api"), key=lambda pair: (pair[0].count("::"), pair))
        self.printer = Printer(doc, {item: path for path, item in reversed(self.paths)})
        self.left_out: list[str] = []

    def item(self, item: int) -> Json:
        return self.doc["index"][str(item)]

    def walk(self, module: Json, prefix: str) -> Iterator[tuple[str, int]]:
        for item in map(self.item, module["inner"]["module"]["items"]):
            use = item["inner"].get("use")
            if use and use["is_glob"]:
                yield from self.walk(self.item(use["id"]), prefix)
                continue
            path, target = f"{prefix}::{(use or item)['name']}", (use or item)["id"]
            yield path, target
            if "module" in self.doc["index"].get(str(target), {"inner": {}})["inner"]:
                yield from self.walk(self.item(target), path)

    def modules(self) -> dict[str, list[str]]:
        """Returns the lines for each type and trait, and for the other items of each module."""
        modules: dict[str, list[str]] = {}
        for path, target in sorted(self.paths):
            item = self.doc["index"].get(str(target))
            kind = next(iter(item["inner"])) if item and self.printer.public[target] == path else "use"
            is_own = kind in ("struct", "enum", "trait")
            name = snake(path).removeprefix("api_") if is_own else "in_" + snake(path.rpartition("::")[0])
            modules.setdefault(name, []).extend(self.lines(path, kind, item))
        return modules

    def lines(self, path: str, kind: str, item: Json) -> Iterator[str]:
        printer = self.printer
        it: Json = item and item["inner"].get(kind)
        if kind == "function":
            yield from self.nameable(path, self.calls(printer, item, path.rpartition("::")[0]))
        elif kind == "constant":
            yield f"const _: {printer.type(it['type'])} = {path};"
        elif kind in ("struct", "enum", "trait", "type_alias"):
            own = path + angled(name for name, _, _ in named_parameters(it["generics"]))
            shapes = {"struct": self.fields, "enum": self.variants, "trait": self.trait, "type_alias": self.alias}
            yield from self.nameable(path, shapes[kind](path, own, item))
            for impl in (self.item(each)["inner"]["impl"] for each in it.get("impls", it.get("implementations", []))):
                # A type lists its own implementations, so a trait adds only those for types of other crates.
                if kind != "trait" or impl["for"].get("resolved_path", {}).get("id") not in printer.public:
                    yield from self.nameable(f"an impl of {path}", self.impl(impl, it["generics"]))
        else:
            yield f"use {path};"

    def nameable(self, what: str, lines: Iterator[str]) -> Iterator[str]:
        try:
            yield from lines
        except Unnameable as private:
            self.left_out.append(f"{what.replace('api::', '')}, because of {private}")

    def alias(self, path: str, own: str, item: Json) -> Iterator[str]:
        it = item["inner"]["type_alias"]
        generics = self.printer.generics(it["generics"])
        yield function(snake(item["name"]), generics, f"it: {own}", self.printer.type(it["type"]), "it")

    def pattern(self, path: str, item: Json, shape: Json) -> tuple[str, str]:
        """Returns a pattern for a struct or variant, and statements that check the type of each field."""
        it: Json
        ((kind, it),) = shape.items() if isinstance(shape, dict) else [("unit", [])]
        members, has_hidden = (it["fields"], it["has_stripped_fields"]) if isinstance(it, dict) else (it, None in it)
        fields = [self.item(member) for member in members if member is not None]
        parts = [f"{field['name']}: field_{field['name']}" for field in fields]
        types = [self.printer.type(field["inner"]["struct_field"]) for field in fields]
        checks = "".join(f"let _: {type_} = field_{field['name']}; " for field, type_ in zip(fields, types))
        if has_hidden or "non_exhaustive" in item["attrs"]:
            return f"{path} {{ {', '.join([*parts, '..'])} }}", checks
        if kind == "tuple":
            return f"{path}({', '.join('field_' + field['name'] for field in fields)})", checks
        return path if kind == "unit" else f"{path} {{ {', '.join(parts)} }}", checks

    def fields(self, path: str, own: str, item: Json) -> Iterator[str]:
        it = item["inner"]["struct"]
        pattern, checks = self.pattern(path, item, it["kind"])
        if checks or ".." not in pattern:
            body = f"let {pattern} = it; {checks}".strip()
            yield function("fields", self.printer.generics(it["generics"]), f"it: {own}", "", body)

    def variants(self, path: str, own: str, item: Json) -> Iterator[str]:
        it = item["inner"]["enum"]
        arms = []
        for variant in map(self.item, it["variants"]):
            pattern, checks = self.pattern(f"{path}::{variant['name']}", variant, variant["inner"]["variant"]["kind"])
            arms.append(f"{pattern} => {{ {checks}}}")
        if it["has_stripped_variants"] or "non_exhaustive" in item["attrs"]:
            arms.append("_ => {}")
        body = "match it {" + "".join(f"\n        {arm}" for arm in arms) + "\n    }"
        yield function("variants", self.printer.generics(it["generics"]), f"it: {own}", "", body)

    def trait(self, path: str, own: str, item: Json) -> Iterator[str]:
        it = item["inner"]["trait"]
        members = [self.item(member) for member in it["items"]]
        if it["generics"]["params"] or any("function" not in member["inner"] for member in members):
            sys.exit(f"this script cannot freeze a trait with parameters, types or constants yet, such as {path}")
        caller = replace(self.printer, self_type="It")
        for member in members:
            yield from self.calls(caller, member, f"<It as {path}>", f"It: {path}")
        if it["is_dyn_compatible"]:
            yield f"fn as_object(_: &dyn {path}) {{}}"
        if supertraits := self.printer.bounds(it["bounds"]):
            yield f"fn supertraits(it: impl {path}) -> impl Sized + {supertraits} {{ it }}"
        # If the crate implements it for every type that qualifies, no program can.
        if any("generic" in self.item(each)["inner"]["impl"]["for"] for each in it["implementations"]):
            return
        required = [member for member in members if not member["inner"]["function"]["has_body"]]
        for name, methods in [("Required", required), ("All", members)][: 1 + (required != members)]:
            stubs = "".join(f"\n        {self.stub(method)}" for method in methods)
            header = f"impl<T> {path} for {name}<T> where Self: {supertraits or 'Sized'}"
            yield f"struct {name}<T>(T);\n    {header} {{{stubs}\n    }}"

    def stub(self, method: Json) -> str:
        printer, it = self.printer, method["inner"]["function"]
        inputs = ", ".join(
            f"{'self' if name == 'self' else '_'}: {printer.type(node)}" for name, node in it["sig"]["inputs"]
        )
        output = printer.type(it["sig"]["output"]) if it["sig"]["output"] else ""
        text = function(method["name"], printer.generics(it["generics"]), inputs, output, "unreachable!()")
        return f"async {text}" if it["header"]["is_async"] else text

    def impl(self, impl: Json, declared: Json) -> Iterator[str]:
        trait = impl["trait"]
        if impl["blanket_impl"] or impl["is_negative"] or trait and trait["path"].rpartition("::")[2] in NOT_API:
            return
        own = self.printer.type(impl["for"])
        printer, members = replace(self.printer, self_type=own), [self.item(member) for member in impl["items"]]
        if trait:
            printer = replace(printer, self_trait=printer.path(trait))
            types = [(member["name"], member["inner"].get("assoc_type")) for member in members]
            named = [
                f"{name} = {printer.type(it['type'])}" for name, it in types if it and self.is_nameable(it["type"])
            ]
            name = printer.name(trait["id"], trait["path"])
            output = f"impl {name}" + replace(printer, elided="'it").args(trait["args"], named)
            # For an auto trait, rustdoc leaves out the bounds that the type itself declares.
            both = [declared, impl["generics"] | {"params": []}] if impl["is_synthetic"] else [impl["generics"]]
            parameters, predicates = printer.generics(*both)
            generics = (["'it"] * ("'it" in output) + parameters, predicates)
            yield function("is_" + snake(name.rpartition("::")[2]), generics, f"it: {own}", output, "it")
            return
        for member in members:
            if constant := member["inner"].get("assoc_const"):
                generics = printer.generics(impl["generics"])
                output = replace(printer, elided="'static").type(constant["type"])
                value = f"<{own}>::{member['name']}"
                yield function(member["name"].lower(), generics, "", output, value)
            else:
                calls = self.calls(printer, member, f"<{own}>", outer=impl["generics"])
                yield from self.nameable(f"{own}::{member['name']}", calls)

    def is_nameable(self, node: Json) -> bool:
        try:
            return bool(self.printer.type(node))
        except Unnameable:
            return False

    def calls(self, printer: Printer, item: Json, owner: str, *more: str, outer: Json = None) -> Iterator[str]:
        """Yields a function with the same signature that calls this one, and another one if its future is `Send`."""
        it, name = item["inner"]["function"], item["name"]
        inputs, output = it["sig"]["inputs"], it["sig"]["output"]
        generics = [outer, it["generics"]] if outer else [it["generics"]]
        parameters, predicates = printer.generics(*generics)
        # Without `self`, the result needs a name for the lifetime that it borrows.
        borrowed = inputs[0][1].get("borrowed_ref") if inputs and inputs[0][0] == "self" else None
        lender = replace(printer, elided=borrowed["lifetime"] or "'it") if borrowed else printer
        parameters = ["'it"] * (lender.elided == "'it") + parameters + list(more)
        names = [
            given if re.fullmatch(r"(?!self$)[a-z]\w*", given) else f"it{at or ''}"
            for at, (given, _) in enumerate(inputs)
        ]
        explicit = angled(name for name, kind, _ in named_parameters(it["generics"]) if kind != "lifetime")
        call = f"{owner}::{name}{explicit and '::' + explicit}({', '.join(names)})"
        result = lender.type(output) if output else ""
        if it["header"]["is_async"]:
            result = f"impl Future<Output = {result or '()'}>"

        def declared(extra: str) -> str:
            printers = [lender, *[replace(printer, extra=extra)] * len(inputs)][not borrowed :]
            return ", ".join(f"{name}: {each.type(node)}" for name, each, (_, node) in zip(names, printers, inputs))

        text = function(name, (parameters, predicates), declared(""), result, call)
        yield "const " * it["header"]["is_const"] + text
        # No bound can say that the future of an async closure is `Send`.
        if result.startswith("impl Future") and " + Send" not in result and "AsyncFn" not in text:
            types = [name for each in generics for name, kind, _ in named_parameters(each) if kind == "type"]
            predicates += [f"{name}: Send + Sync" for name in types]
            result = result.replace("impl ", "impl Send + ", 1)
            yield function(f"{name}_is_send", (parameters, predicates), declared(" + Send + Sync"), result, call)


def additions(modules: dict[str, list[str]], earlier: str) -> dict[str, list[str]]:
    """Returns the lines that the text of the earlier programs lacks. A function may have another name there."""

    def unnamed(text: str) -> str:
        return re.sub(r"(?m)^    (const )?fn \w+", r"    \1fn", text)

    known = unnamed(earlier)
    return {
        name: [each for each in lines if unnamed(f"\n    {each}\n") not in known] for name, lines in modules.items()
    }


def program(heading: str, modules: dict[str, list[str]]) -> str:
    text = f'{heading}\n#![allow(warnings, clippy::all, reason = "frozen code that is only compiled")]\n'
    for module, lines in modules.items():
        seen: Counter[str] = Counter()

        def unique(match: re.Match[str], seen: Counter[str] = seen) -> str:
            seen[match[0]] += 1
            return match[0] + (f"_{seen[match[0]]}" if seen[match[0]] > 1 else "")

        if lines:
            body = "".join("    " + re.sub(r"^(const )?fn \w+", unique, line) + "\n" for line in lines)
            text += f"\nmod {module} {{\n    use {CRATE} as api;\n{body}}}\n"
    return text


def main() -> None:
    doc = json.load(sys.stdin)
    if doc["format_version"] != FORMAT:
        sys.exit(f"rustdoc writes the format {doc['format_version']}, and this script reads {FORMAT}: use Rust 1.95")
    api = Api(doc)
    version, modules = api.doc["crate_version"], api.modules()
    origin = "//!\n//! `scripts/freeze-api` generated this file. Do not change it once that version is released.\n"
    left_out = "".join(f"//! * {each}\n" for each in dict.fromkeys(api.left_out))
    left_out = left_out and f"//!\n//! It leaves out what has a private name in its signature:\n//!\n{left_out}"
    # Only checks/actix compiles actix-web.
    for suffix, heading in [
        ("", f"//! What version {version} adds to the API, except for actix-web.\n{origin}{left_out}"),
        ("_actix", f"//! What version {version} adds for actix-web. `checks/actix` compiles them.\n{origin}"),
    ]:
        part = {
            name: [each for each in lines if ("actix" in each.lower()) == bool(suffix)]
            for name, lines in modules.items()
        }
        file = Path("tests/api") / f"release_{version.replace('.', '_')}{suffix}.rs"
        earlier = "".join(other.read_text() for other in file.parent.glob("release_*.rs") if other != file)
        added = additions(part, earlier)
        if any(added.values()):
            file.write_text(program(heading, added))
            print(f"wrote {file}")
        else:
            file.unlink(missing_ok=True)
            print(f"no new names for {file}")


if __name__ == "__main__":
    main()
