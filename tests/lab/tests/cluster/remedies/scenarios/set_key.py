"""set_key.py FILE KEY [VALUE]: sets or removes a dotted key of a TOML file."""

import json
import sys
import tomllib


def inline(value):
    if isinstance(value, dict):
        return "{" + ", ".join(f"{json.dumps(key)} = {inline(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(inline, value)) + "]"
    return json.dumps(value)


path, key, *value = sys.argv[1:]
with open(path, "rb") as file:
    root = table = tomllib.load(file)
*sections, last = key.split(".")
for section in sections:
    table = table.setdefault(section, {})
if value:
    table[last] = tomllib.loads(f"value = {value[0]}")["value"]
else:
    del table[last]
with open(path, "w", encoding="utf-8") as file:
    for section, keys in root.items():
        print(f"[{section}]", *(f"{name} = {inline(item)}" for name, item in keys.items()), sep="\n", file=file)
