"""Evaluates nextest's filtersets on a listing of the tests, and finds the terms that match no test.

Tiers, areas, time limits and prerequisites select tests by name. Without that check, a renamed test could drop out
of a tier unnoticed.
"""

import fnmatch
import re
from collections import namedtuple

TOKEN = re.compile(r"\s*(?:(\w+)\((/(?:\\.|[^/\\])*/|[^()]*)\)|(not\b|[&|()]))")

# The first three fields are named after the predicates that match them.
Test = namedtuple("Test", "package binary test binary_id")
Term = namedtuple("Term", "predicate argument")
Operation = namedtuple("Operation", "operator operands")


class InvalidInput(Exception):
    """The listing or a filter has syntax that this script does not support."""


def parse_listing(text):
    """Parses the output of `cargo nextest list --message-format oneline`."""
    tests = []
    for line in filter(str.strip, text.splitlines()):
        binary_id, _, name = line.partition(" ")
        if not binary_id or not name:
            raise InvalidInput(f"invalid line in the test listing: {line!r}")
        # A binary ID is PACKAGE for a library, PACKAGE::NAME for an integration test, or PACKAGE::KIND/NAME.
        package, _, target = binary_id.partition("::")
        tests.append(Test(package, target.rpartition("/")[2] or package.replace("-", "_"), name, binary_id))
    if not tests:
        raise InvalidInput("the test listing is empty")
    return tests


def parse_filterset(text):
    """Parses the part of nextest's filterset language that the project uses: terms, not, &, | and parentheses."""
    text = text.strip()
    invalid = InvalidInput(f"unsupported filterset: {text}")
    tokens, position = [], 0
    while position < len(text):
        match = TOKEN.match(text, position)
        if not match:
            raise invalid
        tokens.append(match[3] or Term(match[1], match[2]))
        position = match.end()

    def accept(token):
        return tokens[:1] == [token] and tokens.pop(0)

    def chain(operator, parse_operand):
        operands = [parse_operand()]
        while accept(operator):
            operands.append(parse_operand())
        return operands[0] if len(operands) == 1 else Operation(operator, operands)

    def expression():
        return chain("|", lambda: chain("&", operand))

    def operand():
        if accept("not"):
            return Operation("not", [operand()])
        if accept("("):
            inner = expression()
            if accept(")"):
                return inner
        elif tokens and isinstance(tokens[0], Term):
            return tokens.pop(0)
        raise invalid

    tree = expression()
    if tokens:
        raise invalid
    return tree


def alternatives(pattern):
    """Expands `^(a|b)::` to `^a::` and `^b::`. Groups with a quantifier or with flags are not expanded."""
    tokens = re.findall(r"\\.|\[(?:\\.|[^]\\])*\]|.", pattern)
    finished, current, depth, start = [], [""], 0, 0
    for index, token in enumerate(tokens):
        if token == "(":
            start = start if depth else index
            depth += 1
        elif token == ")":
            depth -= 1
            if depth == 0:
                inner = "".join(tokens[start + 1 : index])
                keep = inner.startswith("?") or "".join(tokens[index + 1 : index + 2]) in ("?", "*", "+", "{")
                suffixes = [f"({inner})"] if keep else alternatives(inner)
                current = [prefix + suffix for prefix in current for suffix in suffixes]
        elif depth == 0 and token == "|":
            finished, current = finished + current, [""]
        elif depth == 0:
            current = [prefix + token for prefix in current]
    if depth:
        raise InvalidInput(f"unbalanced parentheses in regular expression: {pattern}")
    return finished + current


def select_term(term, tests):
    """Returns the tests that a term matches, using nextest's default matcher for each predicate."""
    predicate, argument = term
    if predicate not in ("package", "binary", "test"):
        raise InvalidInput(f"unsupported predicate: {predicate}({argument})")

    def matches(name):
        if argument.startswith("/"):
            return re.search(argument[1:-1], name)
        if argument.startswith("="):
            return name == argument[1:]
        if argument.startswith("~"):
            return argument[1:] in name
        if argument.startswith("#") or predicate != "test":
            return fnmatch.fnmatchcase(name, argument.removeprefix("#"))
        return argument in name

    return [test for test in tests if matches(getattr(test, predicate))]


def check_terms(node, tests, scope=""):
    """Yields each term below `node`, and whether it matches any of `tests`."""
    if isinstance(node, Operation):
        if node.operator == "&":
            # Module names repeat across binaries, so restrict the search. An unmatched restriction is reported alone.
            for operand in node.operands:
                if isinstance(operand, Term) and operand.predicate in ("binary", "package"):
                    if selected := select_term(operand, tests):
                        tests, scope = selected, f" in {operand.predicate}({operand.argument})"
        for operand in node.operands:
            yield from check_terms(operand, tests, scope)
    else:
        arguments = [node.argument]
        if node.argument.startswith("/"):
            arguments = [f"/{pattern}/" for pattern in alternatives(node.argument[1:-1])]
        for argument in arguments:
            yield f"{node.predicate}({argument}){scope}", bool(select_term(Term(node.predicate, argument), tests))


def unmatched_terms(filterset, tests):
    """Checks each alternative of a regular expression separately. In `binary(a) & test(b)`, b must be in a."""
    return [term for term, matched in check_terms(parse_filterset(filterset), tests) if not matched]


def select(filterset, tests):
    """Returns the tests that a filterset matches, in their order."""

    def evaluate(node):
        if isinstance(node, Term):
            return set(select_term(node, tests))
        first, *rest = map(evaluate, node.operands)
        if node.operator == "not":
            return set(tests) - first
        return first.union(*rest) if node.operator == "|" else first.intersection(*rest)

    selected = evaluate(parse_filterset(filterset))
    return [test for test in tests if test in selected]
