"""Prints the types and signatures in rustdoc's JSON as source code that compiles outside of the crate."""

import re
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Any

Json = Any

PRELUDE = {"AsRef", "Box", "Clone", "Copy", "Default", "Eq", "Fn", "FnMut", "FnOnce", "From", "Future", "Into"}
PRELUDE |= {"IntoFuture", "IntoIterator", "Iterator", "Option", "Ord", "PartialEq", "PartialOrd", "Send", "Sized"}
PRELUDE |= {"String", "Sync", "TryFrom", "Unpin", "Vec"}

# rustdoc names the module that defines an item of another crate, which is often private. The first pattern that matches
# gives the public path. Other paths are public as they are; if the compiler disagrees, add a line.
PUBLIC_PATHS = [
    (r"core::result::Result", "Result"),
    (r"(?:core|alloc|std)::(\w+)::(?:\w+::)*(\w+)", r"std::\1::\2"),
    (r"http::(request|response)::Parts", r"http::\1::Parts"),
    (r"redis::cluster_handling::async_connection::(\w+)", r"redis::cluster_async::\1"),
    (r"redis::cluster_handling::client::(\w+)", r"redis::cluster::\1"),
    (r"actix_(?:service::(?:\w+::)*|web::service::)(\w+)", r"actix_web::dev::\1"),
    (r"actix_http::body::\w+::(\w+)", r"actix_web::body::\1"),
    (r"(futures_util::future|tokio::time|tower::retry)::(?!budget)\w+::(\w+)", r"\1::\2"),
    (r"(actix_web|bytes|http\w*|redis(?=::connection)|reqwest\w*|serde_json)::(?:\w+::)*(\w+)", r"\1::\2"),
    (r"tower_(?:layer|service)::(\w+)", r"tower::\1"),
    (r"serde_core::(.*)", r"serde::\1"),
    (r"axum_core::(\w+)::(?:\w+::)*(\w+)", r"axum::\1::\2"),
    (r"sqlx_core::(?:\w+::)*(\w+)", r"sqlx::\1"),
    (r"sqlx_(\w+)::(?:\w+::)*(\w+)", r"sqlx::\1::\2"),
]


class Unnameable(Exception):
    """A signature has a type or trait that only the crate can name."""


@dataclass(frozen=True)
class Printer:
    """Prints rustdoc's types as source code."""

    doc: Json
    public: dict[int, str]
    self_type: str = "Self"
    self_trait: str = ""
    # Replaces elided lifetimes.
    elided: str = ""
    # Added to each `impl Trait`.
    extra: str = ""

    def path(self, path: Json) -> str:
        return self.name(path["id"], path["path"]) + self.args(path["args"])

    def name(self, item: int, written: str) -> str:
        if item in self.public:
            return self.public[item]
        summary = self.doc["paths"].get(str(item))
        if summary is None or summary["crate_id"] == 0:
            raise Unnameable(written.rpartition("::")[2])
        name = "::".join(summary["path"])
        if summary["path"][0] in ("core", "alloc") and summary["path"][-1] in PRELUDE:
            return name.rpartition("::")[2]
        for pattern, public in PUBLIC_PATHS:
            if match := re.fullmatch(pattern, name):
                return match.expand(public)
        return name

    def args(self, args: Json, more: Iterable[str] = ()) -> str:
        if args and "parenthesized" in args:
            call = replace(self, elided="")
            return call.call_shape(args["parenthesized"]["inputs"], args["parenthesized"]["output"])
        given = args["angle_bracketed"] if args else {"args": [], "constraints": []}
        return angled([*map(self.arg, given["args"]), *map(self.constraint, given["constraints"]), *more])

    def arg(self, arg: Json) -> str:
        if "lifetime" in arg:
            return self.lifetime(arg["lifetime"]) or "'_"
        return self.type(arg["type"]) if "type" in arg else str(arg["const"]["expr"])

    def constraint(self, constraint: Json) -> str:
        binding = constraint["binding"]
        if "equality" in binding:
            return f"{constraint['name']} = {self.type(binding['equality']['type'])}"
        return f"{constraint['name']}: {self.bounds(binding['constraint'])}"

    def call_shape(self, inputs: Json, output: Json) -> str:
        return f"({', '.join(map(self.type, inputs))})" + (f" -> {self.type(output)}" if output else "")

    def lifetime(self, lifetime: str | None) -> str:
        return self.elided if lifetime in (None, "'_") else str(lifetime)

    def type(self, node: Json) -> str:
        ((kind, it),) = node.items()
        match kind:
            case "resolved_path":
                return self.path(it)
            case "generic" | "primitive":
                return self.self_type if it == "Self" else str(it)
            case "tuple":
                return "(" + "".join(f"{self.type(part)}, " for part in it).removesuffix(", " if it[1:] else " ") + ")"
            case "slice":
                return f"[{self.type(it)}]"
            case "array":
                return f"[{self.type(it['type'])}; {it['len']}]"
            case "borrowed_ref":
                target = self.type(it["type"])
                target = f"({target})" if re.match(r"(dyn|impl) .* \+ ", target) else target
                return "&" + f"{self.lifetime(it['lifetime'])} {'mut ' * it['is_mutable']}{target}".lstrip()
            case "impl_trait":
                return f"impl {self.bounds(it)}{self.extra}"
            case "dyn_trait":
                traits = [binder(each) + self.path(each["trait"]) for each in it["traits"]]
                return "dyn " + " + ".join(filter(None, [*traits, it["lifetime"]]))
            case "function_pointer":
                inputs = [node for _, node in it["sig"]["inputs"]]
                return binder(it) + "fn" + replace(self, elided="").call_shape(inputs, it["sig"]["output"])
            case "qualified_path":
                owner = self.type(it["self_type"])
                if it["trait"] and it["trait"]["path"]:
                    owner = f"<{owner} as {self.path(it['trait'])}>"
                elif self.self_trait and it["self_type"] == {"generic": "Self"}:
                    owner = f"<{owner} as {self.self_trait}>"
                return f"{owner}::{it['name']}{self.args(it['args'])}"
        sys.exit(f"this script cannot print a type of the kind {kind} yet")

    def bounds(self, bounds: Json) -> str:
        return " + ".join(map(self.bound, bounds))

    def bound(self, bound: Json) -> str:
        ((kind, it),) = bound.items()
        if kind == "use":
            return f"use<{', '.join(self.lifetime(*each.values()) for each in it)}>"
        if kind == "outlives":
            return self.lifetime(it) or "'_"
        return binder(it) + ("?" if it["modifier"] == "maybe" else "") + self.path(it["trait"])

    def generics(self, *generics: Json) -> tuple[list[str], list[str]]:
        """Returns the parameters with their bounds, and the predicates of the `where` clause."""
        parameters, predicates = [], []
        for name, kind, it in (parameter for each in generics for parameter in named_parameters(each)):
            if kind == "const":
                parameters.append(f"const {name}: {self.type(it['type'])}")
            else:
                bounds = " + ".join(it["outlives"]) if kind == "lifetime" else self.bounds(it["bounds"])
                parameters.append(f"{name}: {bounds}" if bounds else name)
        for predicate in (predicate for each in generics for predicate in each["where_predicates"]):
            if it := predicate.get("bound_predicate"):
                predicates.append(f"{binder(it)}{self.type(it['type'])}: {self.bounds(it['bounds'])}")
            else:
                it = predicate["lifetime_predicate"]
                predicates.append(f"{it['lifetime']}: {' + '.join(it['outlives'])}")
        return sorted(parameters, key=lambda parameter: not parameter.startswith("'")), predicates


def angled(parts: Iterable[str]) -> str:
    return f"<{text}>" if (text := ", ".join(parts)) else ""


def binder(node: Json) -> str:
    return f"for{names} " if (names := angled(each["name"] for each in node["generic_params"])) else ""


def named_parameters(generics: Json) -> Iterator[tuple[str, str, Json]]:
    """Leaves out those that stand for an `impl Trait`."""
    for parameter in generics["params"]:
        ((kind, it),) = parameter["kind"].items()
        if not it.get("is_synthetic"):
            yield parameter["name"], kind, it


def function(name: str, generics: tuple[list[str], list[str]], inputs: str, output: str, body: str) -> str:
    parameters, predicates = generics
    where = f" where {', '.join(predicates)}" if predicates else ""
    return f"fn {name}{angled(parameters)}({inputs}){output and ' -> ' + output}{where} {{ {body} }}"
