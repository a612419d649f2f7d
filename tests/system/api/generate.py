#!/usr/bin/env python3
"""Prints the baseline of a release: Rust that compiles only while its public items are unchanged.

In a checkout of the release, write rustdoc's JSON. Then name the folder that holds it:

    export RUSTDOCFLAGS='-Z unstable-options --output-format json --document-hidden-items'
    RUSTC_BOOTSTRAP=1 cargo doc --workspace --no-deps --lib
    tests/system/api/generate.py 0.2.0 target/doc > tests/system/api/release_0_2_0.rs

The macros of the output are in macros.rs. A file RELEASE.txt beside this script lists what a later
release contradicts or has moved.
"""

import json
import re
import sys
from collections import defaultdict, deque
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

Json = Any
# The path at which an item is defined, and its kind: the same in the JSON of every crate.
Key = tuple[str, str]

# Public for Esker's other crates alone, without a promise.
UNSTABLE = {"esker::parts", "esker::client::txn::ForeignReader"}
# Traits that a program cannot name on stable Rust.
INTERNAL_TRAITS = {"Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"}
PRELUDE = re.compile(
    "AsRef|(Async)?Fn(Mut|Once)?|Box|Clone|Copy|Default|(Partial)?(Eq|Ord)|(Try)?From|Future|Into|"
    "(Into)?Iterator|Option|Result|Send|Sized|(To)?String|Sync|Unpin|Vec"
)
# Public paths that do not follow from the path of the definition.
EXTERNAL = {
    "core::panic::unwind_safe::RefUnwindSafe": "RefUnwindSafe",
    "core::panic::unwind_safe::UnwindSafe": "UnwindSafe",
    "core::fmt::Debug": "Debug",
    "core::hash::Hash": "Hash",
    "bytes::bytes::Bytes": "Bytes",
    "bytes::buf::buf_impl::Buf": "bytes::Buf",
    "bytes::buf::buf_mut::BufMut": "bytes::BufMut",
    "rand_core::Rng": "rand::Rng",
    "tonic::transport::channel::endpoint::Endpoint": "tonic::transport::Endpoint",
    "prost::message::Message": "prost::Message",
    "prost::error::UnknownEnumValue": "prost::UnknownEnumValue",
    "prost::error::DecodeError": "prost::DecodeError",
    "tonic::status::Status": "tonic::Status",
    "serde_core::ser::Serialize": "serde::Serialize",
    "serde_core::de::Deserialize": "serde::Deserialize",
    "clap_builder::derive::ValueEnum": "clap::ValueEnum",
    "futures_core::future::BoxFuture": "futures_util::future::BoxFuture",
    "futures_core::stream::Stream": "futures_util::Stream",
    "tokio::sync::mpsc::bounded::Receiver": "tokio::sync::mpsc::Receiver",
}


class Item(NamedTuple):
    crate: Json
    json: Json

    @property
    def name(self) -> str:
        return str(self.json["name"])

    @property
    def kind(self) -> str:
        return str(next(iter(self.json["inner"])))

    @property
    def inner(self) -> Json:
        return self.json["inner"][self.kind]

    def items(self, ids: list[int | None]) -> list[Item]:
        index = self.crate["index"]
        return [Item(self.crate, index[str(id)]) for id in ids if str(id) in index]

    def key(self, id: int) -> Key:
        summary = self.crate["paths"][str(id)]
        return "::".join(summary["path"]), summary["kind"]


def tagged(value: Json) -> tuple[str, Json]:
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


def mentioned(item: Item, value: Json) -> Iterator[Key]:
    """The types and traits that a piece of JSON names."""
    if isinstance(value, dict):
        if "path" in value and "id" in value:
            yield item.key(value["id"])
        value = list(value.values())
    if isinstance(value, list):
        for part in value:
            yield from mentioned(item, part)


class Release:
    """The items of a release's crates, and the paths by which a program reaches them."""

    def __init__(self, folder: Path) -> None:
        self.defined: dict[Key, Item] = {}
        self.impls: list[Item] = []
        roots = {}
        for file in sorted(folder.glob("esker*.json")):
            crate = json.loads(file.read_text())
            roots[file.stem] = Item(crate, crate["index"][str(crate["root"])])
            for id, value in crate["index"].items():
                item = Item(crate, value)
                if item.kind == "impl":
                    self.impls.append(item)
                elif value["crate_id"] == 0 and id in crate["paths"]:
                    self.defined[item.key(int(id))] = item
        self.public = self.paths("esker", roots["esker"])
        self.all_paths = {path for paths in self.public.values() for path in paths}
        # Types in public signatures that only the crate which defines them can name.
        self.indirect = {
            key: paths[0]
            for name, root in roots.items()
            for key, paths in self.paths(name, root).items()
            if key not in self.public and key[0].startswith(f"{name}::")
        }

    def is_private(self, key: Key) -> bool:
        """Whether no other crate can name the type, so that none calls what takes it."""
        return key[0].startswith("esker") and key not in self.public and key not in self.indirect

    def children(self, module: Item) -> Iterator[tuple[str, Key]]:
        for child in module.items(module.inner["items"]):
            if child.kind != "use":
                yield child.name, child.key(child.json["id"])
            elif child.inner["is_glob"]:
                yield from self.children(self.defined[child.key(child.inner["id"])])
            else:
                yield child.inner["name"], child.key(child.inner["id"])

    def paths(self, name: str, root: Item) -> dict[Key, list[str]]:
        """All paths of each item, the shortest first."""
        found: dict[Key, list[str]] = defaultdict(list)
        modules = deque([(name, root)])
        while modules:
            prefix, module = modules.popleft()
            for child, key in sorted(self.children(module)):
                if (path := f"{prefix}::{child}") not in UNSTABLE:
                    found[key].append(path)
                    if key[1] == "module" and key in self.defined:
                        modules.append((path, self.defined[key]))
        return dict(found)


class Writer:
    def __init__(self, release: Release, notes: list[str]) -> None:
        self.release = release
        lines = [note.split("#")[0].split() for note in notes]
        self.omitted = {words[0] for words in lines if len(words) == 1}
        self.moved = {words[0]: words[2] for words in lines if len(words) == 3}
        # The module whose items are in scope, and the type that `Self` stands for.
        self.module = self.owner = ""
        self.indirect: list[Key] = []

    def name(self, key: Key) -> str:
        path, last = key[0], key[0].rsplit("::")[-1]
        if paths := self.release.public.get(key):
            if f"{self.module}::{last}" in paths:
                return last
            return (
                paths[0]
                .replace("esker::client::proto::", "proto::")
                .replace("esker::model::", "model::")
            )
        if path.startswith("esker"):
            if key not in self.indirect:
                self.indirect.append(key)
            path = self.release.indirect[key]
            return self.moved.get(path, path)
        if path in EXTERNAL:
            return EXTERNAL[path]
        crate, module = path.split("::")[:2]
        if crate in ("core", "alloc", "std"):
            is_shadowed = f"{self.module}::{last}" in self.release.all_paths
            is_in_scope = PRELUDE.fullmatch(last) and module != "io" and not is_shadowed
            return last if is_in_scope else f"std::{module}::{last}"
        return path

    def path(self, item: Item, path: Json) -> str:
        name = self.name(item.key(path["id"]))
        kind, args = tagged(path["args"] or "none")
        if kind == "parenthesized":
            output = f" -> {self.type(item, args['output'])}" if args["output"] else ""
            return f"{name}({', '.join(self.type(item, it) for it in args['inputs'])}){output}"
        if kind != "angle_bracketed":
            return name
        parts = [arg.get("lifetime") or self.type(item, arg["type"]) for arg in args["args"]]
        for constraint in args["constraints"]:
            kind, binding = tagged(constraint["binding"])
            if kind == "equality":
                parts.append(f"{constraint['name']} = {self.type(item, binding['type'])}")
            else:
                parts.append(f"{constraint['name']}: {self.bounds(item, binding)}")
        return f"{name}<{', '.join(parts)}>" if parts else name

    def bounds(self, item: Item, bounds: Json) -> str:
        parts = []
        for kind, bound in map(tagged, bounds):
            if kind == "outlives":
                parts.append(bound)
            elif kind == "trait_bound":
                lifetimes = ", ".join(param["name"] for param in bound["generic_params"])
                prefix = f"for<{lifetimes}> " if lifetimes else "?" * (bound["modifier"] == "maybe")
                parts.append(prefix + self.path(item, bound["trait"]))
        return " + ".join(parts)

    def type(self, item: Item, value: Json) -> str:
        kind, inner = tagged(value or {"tuple": []})
        match kind:
            case "primitive" | "generic":
                return self.owner if inner == "Self" else str(inner)
            case "resolved_path":
                return self.path(item, inner)
            case "tuple":
                parts = [self.type(item, part) for part in inner]
                return f"({', '.join(parts)}{',' * (len(parts) == 1)})"
            case "slice":
                return f"[{self.type(item, inner)}]"
            case "array":
                return f"[{self.type(item, inner['type'])}; {inner['len']}]"
            case "borrowed_ref":
                target = self.type(item, inner["type"])
                if tagged(inner["type"])[0] in ("dyn_trait", "impl_trait") and " + " in target:
                    target = f"({target})"
                lifetime = f"{inner['lifetime']} " if inner["lifetime"] else ""
                return f"&{lifetime}{'mut ' * inner['is_mutable']}{target}"
            case "impl_trait":
                return f"impl {self.bounds(item, inner)}"
            case "dyn_trait":
                parts = [self.path(item, part["trait"]) for part in inner["traits"]]
                return "dyn " + " + ".join(parts + [inner["lifetime"]] * bool(inner["lifetime"]))
            case "function_pointer":
                parts = [self.type(item, it) for _, it in inner["sig"]["inputs"]]
                return f"fn({', '.join(parts)}) -> {self.type(item, inner['sig']['output'])}"
            case "qualified_path":
                return f"{self.type(item, inner['self_type'])}::{inner['name']}"
        sys.exit(f"{item.name} has a kind of type that this script does not know: {kind}")

    def generics(self, item: Item) -> tuple[list[str], str]:
        """The parameters that are written out, and the where clause."""
        generics, params = item.inner["generics"], []
        for param in generics["params"]:
            about = param["kind"].get("type", {})
            if not about.get("is_synthetic"):
                bounds = self.bounds(item, about.get("bounds", []))
                params.append(f"{param['name']}: {bounds}" if bounds else param["name"])
        predicates = [it["bound_predicate"] for it in generics["where_predicates"]]
        clauses = [
            f"{self.type(item, it['type'])}: {self.bounds(item, it['bounds'])}" for it in predicates
        ]
        return params, ", ".join(clauses)

    def function(self, item: Item, path: str) -> str:
        params, clauses = self.generics(item)
        is_generic = any("type" in it["kind"] for it in item.inner["generics"]["params"])
        inputs = [(name, self.type(item, it)) for name, it in item.inner["sig"]["inputs"]]
        output = self.type(item, item.inner["sig"]["output"])
        if inputs and inputs[0][0] == "self":
            receiver = inputs[0][1]
            if receiver.startswith("&") and not receiver.startswith("&'"):
                # Outside of an impl, the result's elided lifetimes are not those of `self`.
                tied = output.replace("&", "&'s ").replace("&'s '", "&'").replace("'_", "'s")
                if tied != output:
                    receiver, output, params = f"&'s {receiver[1:]}", tied, ["'s", *params]
            inputs[0] = ("this", receiver)
        names = [
            name if name.isidentifier() and name not in ("_", path) else f"a{at}"
            for at, (name, _) in enumerate(inputs)
        ]
        arguments = ", ".join(f"{name}: {it}" for name, (_, it) in zip(names, inputs))
        header = item.inner["header"]
        mode = "async" if header["is_async"] else "const" if header["is_const"] else "fn"
        where = f" where [{clauses}]" if clauses else ""
        macro = "generic" if is_generic else "exact"
        return f"{macro}! {{ {mode} {path}[{', '.join(params)}]({arguments}) -> {output}{where} }}"

    def fields(self, item: Item, ids: list[int | None], path: str) -> tuple[str, bool]:
        """`name: Type` for each public field, and whether a literal can be written with them."""
        kept = [it for it in item.items(ids) if f"{path}::{it.name}" not in self.omitted]
        is_whole = len(kept) == len(ids) and self.is_exhaustive(item, path)
        return ", ".join(f"{raw(it.name)}: {self.type(it, it.inner)}" for it in kept), is_whole

    def is_exhaustive(self, item: Item, path: str) -> bool:
        return "non_exhaustive" not in item.json["attrs"] and f"{path}::.." not in self.omitted

    def struct(self, item: Item, path: str, is_public: bool = True) -> Iterator[str]:
        kind, shape = tagged(item.inner["kind"])
        ids = shape["fields"] if kind == "plain" else shape or []
        fields, is_whole = self.fields(item, ids, path)
        if is_public and is_whole and not (kind == "plain" and shape["has_stripped_fields"]):
            yield f"literal! {{ {self.owner} {{ {fields} }} }}"
        elif fields:
            yield f"fields! {{ {self.owner} {{ {fields} }} }}"

    def enum(self, item: Item, path: str) -> Iterator[str]:
        variants, is_whole = [], self.is_exhaustive(item, path)
        for variant in item.items(item.inner["variants"]):
            kind, shape = tagged(variant.inner["kind"])
            if (own := f"{path}::{variant.name}") in self.omitted:
                is_whole = False
            elif kind == "tuple":
                types = ", ".join(self.type(it, it.inner) for it in item.items(shape))
                variants.append(f"{variant.name}({types})")
            elif kind == "struct":
                fields, has_all = self.fields(variant, shape["fields"], own)
                variants.append(
                    f"{variant.name} {{ {fields} }}" if has_all else f"{variant.name} [{fields}]"
                )
            else:
                number = variant.inner["discriminant"]
                variants.append(f"{variant.name} = {number['value']}" if number else variant.name)
        macro = "exhaustive" if is_whole else "variants"
        if len(line := f"{macro}! {{ {self.owner} {{ {', '.join(variants)} }} }}") <= 200:
            yield line
        else:
            yield from (f"{macro}! {{ {self.owner} {{", *(f"    {it}," for it in variants), "} }")

    def members(self, item: Item, path: str) -> Iterator[str]:
        for impl in item.items(item.inner["impls"]):
            for member in [] if impl.inner["trait"] else item.items(impl.inner["items"]):
                named = mentioned(member, member.inner)
                if f"{path}::{member.name}" in self.omitted or any(
                    map(self.release.is_private, named)
                ):
                    continue
                if member.kind == "function":
                    yield self.function(member, f"{self.owner}::{raw(member.name)}")
                else:
                    kind = self.type(member, member.inner["type"])
                    yield f"const _: {kind} = {self.owner}::{member.name};"

    def trait(self, item: Item) -> Iterator[str]:
        """Implements a trait with its required methods alone, and with all of them."""
        name, self.owner = self.owner, "Self"
        methods = item.items(item.inner["items"])
        required = [method for method in methods if not method.inner["has_body"]]
        for chosen in [required, methods][: 1 + (len(required) < len(methods))]:
            yield f"implement! {{ {name} {{"
            for method in chosen:
                params, clauses = self.generics(method)
                inputs = method.inner["sig"]["inputs"]
                arguments = ", ".join(f"{at}: {self.type(method, it)}" for at, it in inputs)
                output = self.type(method, method.inner["sig"]["output"])
                body = "std::future::pending()" if output.startswith("impl Future") else "loop {}"
                head = f"{'async ' * method.inner['header']['is_async']}fn {method.name}"
                head += f"<{', '.join(params)}>" * bool(params)
                yield f"    {head}({arguments}) -> {output}{f' where {clauses}' * bool(clauses)} {{ {body} }}"
            yield "} }"
        if item.inner["is_dyn_compatible"]:
            yield f"const _: Option<&dyn {name}> = None;"

    def service(self, client: Item, module: str) -> Iterator[str]:
        """The client and the server that tonic generates for a gRPC service."""
        name, server = client.name.removesuffix("Client"), module.removesuffix("client") + "server"
        yield f"service! {{ {module}::{name}Client, {server}::{name}Server, {server}::{name};"
        for impl in client.items(client.inner["impls"]):
            for method in [] if impl.inner["trait"] else client.items(impl.inner["items"]):
                if method.inner["header"]["is_async"] and method.name != "connect":
                    signature = method.inner["sig"]
                    sides = []
                    for side in (signature["inputs"][1][1], signature["output"]):
                        keys = list(mentioned(method, side))
                        message = self.name(next(key for key in keys if key[0].startswith("esker")))
                        is_stream = any(
                            "Streaming" in key[0] for key in keys if key[0].startswith("tonic")
                        )
                        sides.append(f"[{message}]" if is_stream else f"({message})")
                    yield f"    {raw(method.name)}{sides[0]} -> {sides[1]}"
        yield "}"

    def item(self, key: Key, path: str) -> Iterator[str]:
        item = self.release.defined[key]
        self.owner = path.rsplit("::")[-1]
        match item.kind:
            case "struct" | "enum":
                yield from (self.struct if item.kind == "struct" else self.enum)(item, path)
                yield from self.members(item, path)
            case "trait":
                yield from self.trait(item)
            case "function":
                yield self.function(item, self.owner)
            case "constant":
                yield f"const _: {self.type(item, item.inner['type'])} = {self.owner};"
            case "static":
                yield f"const _: fn() -> &'static {self.type(item, item.inner['type'])} = || &{self.owner};"
            case "type_alias":
                target = self.type(item, item.inner["type"])
                if params := ", ".join(self.generics(item)[0]):
                    yield f"fn same<{params}>(it: {self.owner}<{params}>) -> {target} {{ it }}"
                else:
                    yield f"same! {{ {self.owner}, {target} }}"
            case other:
                sys.exit(f"{path} is a kind of item that this script does not know: {other}")

    def traits(self, types: list[Key]) -> Iterator[str]:
        """The traits that these types implement, and the conversions from and to them."""
        bounds: dict[str, set[str]] = defaultdict(set)
        for impl in self.release.impls:
            trait, inner = impl.inner["trait"], impl.inner
            if not trait or inner["blanket_impl"] or inner["is_negative"]:
                continue
            named = list(mentioned(impl, [inner["for"], trait]))
            own = [key for key in named if key[0].startswith("esker")]
            if not own or own[0] not in types or not all(key in self.release.public for key in own):
                continue
            if impl.key(trait["id"])[0].rsplit("::")[-1] in INTERNAL_TRAITS | {"Drop"}:
                continue
            params = [param["name"] for param in inner["generics"]["params"]]
            if all(param.startswith("'") for param in params):
                self.owner = self.type(impl, inner["for"])
                prefix = f"for<{', '.join(params)}> " * bool(params)
                bounds[self.owner].add(
                    prefix + self.path(impl, trait).replace("&", "&'static " if not params else "&")
                )
        groups: dict[str, list[str]] = defaultdict(list)
        for name, traits in sorted(bounds.items()):
            groups[" + ".join(sorted(traits))].append(name)
        for bound, names in groups.items():
            yield f"implements! {{ {', '.join(names)}: {bound} }}"

    def modules(self) -> Iterator[tuple[str, list[str]]]:
        public = self.release.public
        homes: dict[str, list[Key]] = defaultdict(list)
        for key, paths in public.items():
            if key in self.release.defined and key[1] != "module" and paths[0] not in self.omitted:
                homes[paths[0].rsplit("::", 1)[0]].append(key)
        for module, keys in sorted(homes.items()):
            parent, _, last = module.rpartition("::")
            if "::proto::" in module and last.endswith(("_client", "_server")):
                self.module = parent
                if last.endswith("_client"):
                    yield parent, list(self.service(self.release.defined[keys[0]], last))
                continue
            self.module = module
            lines = [line for key in keys for line in self.item(key, public[key][0])]
            yield module, lines + list(self.traits(keys))

    def lines(self) -> Iterator[str]:
        for short in ("esker::client::proto", "esker::model"):
            if any(short in paths for paths in self.release.public.values()):
                yield f"use {short};"
        for module, lines in self.modules():
            yield from ("", "const _: () = {", f"    use ::{module}::*;")
            yield from (f"    {line}" for line in lines)
            yield "};"
        self.module = ""
        yield from ("", "// Types that a program gets from the items above, and cannot name.")
        for key in self.indirect:  # The list grows while fields are visited.
            if key[1] == "struct":
                self.owner = self.name(key)
                yield from self.struct(self.release.defined[key], self.release.indirect[key], False)
        yield from ("", "// Re-exports, and types without public members.")
        for key, paths in self.release.public.items():
            is_own = key in self.release.defined
            for path in paths[1:] if is_own else paths:
                if key[1] in ("struct", "enum") and "::proto::" not in path:
                    yield f"same! {{ {path}, {paths[0] if is_own else EXTERNAL[key[0]]} }}"
                else:
                    yield f"use {path} as _;"


def raw(name: str) -> str:
    return f"r#{name}" if name in ("type", "ref", "move", "match", "gen", "for", "in") else name


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    name, folder = sys.argv[1:]
    notes = Path(__file__).with_name(f"{name}.txt")
    writer = Writer(Release(Path(folder)), notes.read_text().splitlines() if notes.exists() else [])
    print(
        f"//! The public items of release {name}, as generate.py wrote them. Never edit this file:"
    )
    print("//! an error in it is an error in the programs of that release's users.\n\nprelude!();")
    print("\n".join(writer.lines()))


if __name__ == "__main__":
    main()
