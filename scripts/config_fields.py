#!/usr/bin/env python3
"""Writes crates/model/src/hf/fields.txt: the fields of config.json that transformers reads, by model_type.

Run it after adding a family, or a new release of transformers to goldens.requirements.txt. A line that begins with `[`
names a model_type, and `[*]` stands for all. Each field that has a default follows as `name=JSON`, and each that only
the code mentions as `name`. To add a model_type, add its line to the file first.
"""

import dataclasses
import inspect
import json
import re
import textwrap
from importlib import import_module
from pathlib import Path
from typing import Any

goldens: Any = import_module("goldens")

TARGET = goldens.ROOT / "crates/model/src/hf/fields.txt"
READS = re.compile(r'(?:config\.|(?:getattr|hasattr)\([\w.]*(?:config|self), "|kwargs\.(?:pop|get)\(")([a-z]\w+)')


def declared(config: Any) -> dict[str, Any]:
    """The fields of a configuration class with their defaults, and its other names for them."""
    found = {it.name: None if it.default is dataclasses.MISSING else it.default for it in dataclasses.fields(config)}
    aliases = {other: found.get(name) for pair in config.attribute_map.items() for other, name in (pair, pair[::-1])}
    return aliases | found


def entries(config: Any, common: dict[str, Any]) -> list[str]:
    own, module = declared(config), inspect.getmodule(config)
    assert module
    siblings = [it for it in vars(module).values() if isinstance(it, type) and dataclasses.is_dataclass(it)]
    of_siblings = {name for it in siblings if hasattr(it, "attribute_map") for name in declared(it)}
    folder = Path(inspect.getfile(config)).parent
    mentioned = set(READS.findall(Path(inspect.getfile(config)).read_text()))
    for path in folder.glob("modeling_*.py"):
        mentioned |= set(READS.findall(re.sub(r"kwargs\.\w+|attr\(self,", "", path.read_text())))
    rest = {name for name in mentioned - own.keys() - of_siblings - {"get"} if not callable(getattr(config, name, None))}
    with_default = [f"{name}={json.dumps(own[name], separators=(',', ':'))}" for name in own.keys() - common.keys()]
    return sorted(with_default + list(rest - common.keys()))


def main() -> None:
    goldens.enter_environment()
    from transformers import CONFIG_MAPPING, PreTrainedConfig  # type: ignore[import-not-found]

    common, lines = declared(PreTrainedConfig), []
    for kind in re.findall(r"^\[(.*)\]", TARGET.read_text(), re.MULTILINE):
        words = sorted(common) if kind == "*" else entries(CONFIG_MAPPING[kind], common) if kind in CONFIG_MAPPING else []
        lines += textwrap.wrap(" ".join([f"[{kind}]", *words]), 120, subsequent_indent="  ", break_on_hyphens=False, break_long_words=False)
    TARGET.write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    main()
