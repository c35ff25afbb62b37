"""Changes keys of node.toml, and keeps its other lines and comments."""

import json
import re
import tomllib


def inline(value):
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{json.dumps(key)} = {inline(item)}" for key, item in value.items()) + " }"
    return json.dumps(value, ensure_ascii=False)


def set_key(text, table, key, value):
    """Sets a key in every table of that name. An empty value removes it."""
    header = re.escape(table)
    # pgctl writes an inline table as a table of its own.
    text = re.sub(rf"(?m)^\[{header}\.{key}\].*\n(?:(?!\s*\[).*\n)*", "", text)
    assignment = f"{key} = {inline(value)}\n" if value else ""

    def replace(section):
        body = re.sub(rf"(?m)^[ \t]*{key}[ \t]*=[ \t]*(?:\[[^\]]*\])?.*\n", "", section[2])
        return section[1] + assignment + body

    return re.sub(rf"(?m)^(\[\[?{header}\]\]?.*\n)((?:(?![ \t]*\[).*\n)*)", replace, text)


def pgctl_edit(text, retention, names):
    """Returns the new text, the keys that differ, and an error message, which is empty on success."""
    result = {"text": text if text.endswith("\n") else text + "\n", "keys_changed": [], "error": ""}
    try:
        expected = tomllib.loads(text)
        repositories = expected.get("archive", {}).get("repositories", [])
        for variable, value, kind, table, key, tables in [
            ("pgctl_retention", retention, dict, "archive.repositories", "retention", repositories),
            ("pgctl_certificate_names", names, list, "postgres", "names", [expected["postgres"]]),
        ]:
            if value is None:
                continue
            if not isinstance(value, kind):
                return {**result, "error": f"{variable} must be a {kind.__name__} or null."}
            if value and not tables:
                return {**result, "error": f"{variable} is set, but node.toml has no repository."}
            if any(entry.get(key, kind()) != value for entry in tables):
                for entry in tables:
                    entry.pop(key, None)
                    entry.update({key: value} if value else {})
                result["text"] = set_key(result["text"], table, key, value)
                result["keys_changed"].append(f"{table}.{key}")
        if tomllib.loads(result["text"]) == expected:
            return result
    except tomllib.TOMLDecodeError:
        pass
    return {**result, "error": "The role cannot edit node.toml in its present form. Set the keys manually."}


class FilterModule:
    def filters(self):
        return {"pgctl_edit": pgctl_edit}
