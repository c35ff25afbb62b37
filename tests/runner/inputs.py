"""Says which files can affect a step of the release gate, and computes their digest.

Each function errs toward more files: a file is left out only if the step is known not to read it.
"""

import functools
import hashlib
import os
import re
import tomllib

from filtersets import Test, select
from results import source_files
from suite import AREAS

# CI checks the manual's examples on every commit, so editing it repeats no step.
PROSE = re.compile(r"^(docs|bench/results|\.github|\.ci)/|\.md$")
# These decide what runs and how it is judged. A step's command is part of its key instead.
GATE = re.compile(r"^tests/runner/(gate|inputs|qualify|test_\w+)\.py$")
TESTS = re.compile(r"^(bench|tests|\.config)/|(^|/)tests/|[/_]tests\.rs$|^scripts/(?!package|build-)")
# What builds and starts any test.
HARNESS = re.compile(r"^([^/]+$|scripts/|\.config/|tests/(runner|support)/)")
CLUSTER_TESTS = "tests/lab/tests/cluster/"


class Source:
    """The files of a checkout. The methods return sets of their names."""

    def __init__(self, root):
        self.root = root
        names = (name for name in source_files(root) if not PROSE.search(name) and not GATE.search(name))
        self.contents = {name: (root / name).read_bytes() for name in names if (root / name).is_file()}

    @functools.cache
    def file_digest(self, name):
        return name, os.access(self.root / name, os.X_OK), hashlib.sha256(self.contents[name]).digest()

    def digest(self, names):
        return hashlib.sha256(repr([self.file_digest(name) for name in sorted(names)]).encode()).hexdigest()[:16]

    def everything(self):
        return set(self.contents)

    def below(self, *prefixes):
        return {name for name in self.contents if name.startswith(prefixes)}

    def product(self):
        return {name for name in self.contents if not TESTS.search(name)}

    def harness(self):
        return set(filter(HARNESS.search, self.contents))

    def installed(self, *test_prefixes):
        """For tests that run the programs in the lab."""
        lab = self.below("tests/lab/Cargo.toml", "tests/lab/src/", "tests/scripted-store/", "tests/jepsen-style/src/nemesis/")
        return self.product() | self.harness() | lab | self.below(*test_prefixes)

    def manifest(self, directory):
        return tomllib.loads(self.contents[os.path.join(directory, "Cargo.toml")].decode())

    def crate(self, package):
        """For the tests of one package: its files, and those of the packages that it depends on, without their tests."""
        entries = self.manifest("")["workspace"]["dependencies"]
        directories = {name: entry["path"] for name, entry in entries.items() if isinstance(entry, dict) and "path" in entry}

        def own_files(name):
            prefix = f"{directories[name]}/"
            nested = (f"{it}/" for it in directories.values() if it.startswith(prefix))
            return self.below(prefix) - self.below(*nested)

        def dependencies(name):
            tables = ["dependencies", "build-dependencies", *["dev-dependencies"] * (name == package)]
            return [it for table in tables for it in self.manifest(directories[name]).get(table, {}) if it in directories]

        files = self.harness() | own_files(package)
        for name in closure([package], dependencies):
            files |= own_files(name) - self.below(f"{directories[name]}/tests/")
        return files

    @functools.cache
    def cluster_modules(self):
        """Maps each top-level module of the cluster tests to its files."""
        modules = {}
        for name in self.below(CLUSTER_TESTS):
            modules.setdefault(re.match(r"[^./]*", name.removeprefix(CLUSTER_TESTS))[0], set()).add(name)
        return modules

    @functools.cache
    def used_modules(self, module):
        # main.rs declares all modules, but uses none.
        text = b"".join(self.contents[name] for name in self.cluster_modules()[module])
        paths = re.findall(rb"\b(?:crate|super)::(\{[^;]*|\w+)", text)
        return {word.decode() for path in paths for word in re.findall(rb"\w+", path)} & set(self.cluster_modules())

    def cluster_tests(self, modules):
        """For these modules of the cluster tests."""
        used = closure([*modules, "main"], self.used_modules)
        return self.installed("tests/lab/tests/plain/").union(*(self.cluster_modules()[it] for it in used))

    def area(self, area):
        """For the cluster tests of an area. They can be in any module that no earlier area has taken whole."""
        return self.cluster_tests([it for it in self.cluster_modules() if may_have_tests(it, area)])


def may_have_tests(module, area):
    """Returns whether an area's step can run a test of the module. Only `released` also selects by a test's own name."""
    probe = [Test("lab", "cluster", f"{module}::", "lab::cluster")]
    owner = next((name for name, filterset in AREAS.items() if select(filterset, probe)), None)
    order = list(AREAS)
    return owner in (None, area) or (area == "released" and order.index(owner) > order.index(area))


def closure(start, neighbors):
    found, pending = set(), list(start)
    while pending:
        if (item := pending.pop()) not in found:
            found.add(item)
            pending += neighbors(item)
    return found
