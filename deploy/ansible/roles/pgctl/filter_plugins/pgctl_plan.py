"""Decides which hosts to install, create, join and update, from the facts that tasks/inspect.yml collects.

In pgctl's JSON output, "holder" is the primary.
"""

import hashlib
import json
import os.path
import re
import tomllib

NODE_FILE = "/etc/pgctl/node.toml"
KEY_FILE = "/etc/pgctl/repository.key"
# Earlier releases lack the health assessment that updates rely on.
OLDEST_RELEASE = (0, 4)


class Refusal(Exception):
    """The state is unclear, or contradicts the variables."""


def require(condition, message):
    if not condition:
        raise Refusal(message)


def names(hosts):
    return ", ".join(host.host for host in hosts)


def failure(result):
    return result.get("stderr") or result.get("msg") or "no message"


def is_supported(release):
    return tuple(int(number) for number in release.split(".")[:2]) >= OLDEST_RELEASE


def repositories(config):
    return config.get("archive", {}).get("repositories", [])


def pgctl_key_files(config_text):
    return [entry["key_file"] for entry in repositories(tomllib.loads(config_text)) if entry.get("key_file")]


def pgctl_key_digest(key):
    """Returns what the plan needs to know about the key: its digest, "invalid", or an empty string if there is none."""
    key = str(key).strip().lower()
    return key and (hashlib.sha256(key.encode()).hexdigest() if re.fullmatch("[0-9a-f]{64}", key) else "invalid")


class Host:
    """The facts and variables of one host."""

    def __init__(self, facts):
        self.facts, self.shared = facts, facts["shared"]
        self.host, self.name, self.witness = facts["host"], facts["name"], facts["witness"]
        require(not facts["errors"], "; ".join(facts["errors"]))
        require(self.shared["pgctl_repository_key"] != "invalid", "pgctl_repository_key must be 64 hexadecimal digits.")
        self.read_versions()
        self.read_packages()
        self.config = self.read_config() if NODE_FILE in facts["files"] else None
        self.cluster = json.loads(facts["status"]["stdout"]) if facts["status"].get("rc") == 0 else None

    def read_versions(self):
        package = re.fullmatch(r"pgctl_((\d+\.\d+\.\d+)-[^_]+)_\w+\.deb", os.path.basename(self.facts["package"]))
        require(package, "pgctl_package must be the path of a file named pgctl_VERSION-REVISION_ARCHITECTURE.deb.")
        self.package_version, self.release = package.groups()
        require(
            is_supported(self.release), f"pgctl_package has version {self.release}, but the role needs 0.4 or later."
        )
        self.major, self.version = self.shared["pgctl_postgresql_major"], self.shared["pgctl_postgresql_version"]
        require(self.major.isdigit(), "pgctl_postgresql_major must be a major version, such as 15.")
        minor = re.fullmatch(rf"{self.major}\.(\d+)-\S+", self.version)
        require(
            minor or not self.version,
            f'pgctl_postgresql_version must be a whole version from "apt-cache madison postgresql-{self.major}".',
        )
        self.version_num = int(self.major) * 10000 + int(minor[1]) if minor and not self.witness else None

    def read_packages(self):
        rows = (line.split(" ") for line in self.facts["dpkg"].get("stdout", "").splitlines())
        # A package whose installation was interrupted is present, but has no usable version.
        self.packages = {
            name: version if state == "installed" else state
            for name, version, state in rows
            if state not in ("not-installed", "config-files")
        }
        require(
            "dpkg" in self.packages,
            f"Could not list the packages of {self.host}; the role needs Debian: {failure(self.facts['dpkg'])}",
        )

    def read_config(self):
        require(
            "pgctl" in self.packages,
            f"{self.host} has {NODE_FILE}, but not the pgctl package. Install the package there first.",
        )
        result = self.facts["config"]
        require(result.get("rc") == 0, f"Could not read the configuration of {self.host}: {failure(result)}")
        config = tomllib.loads(result["stdout"])
        data_dir = config.get("postgres", {}).get("data_dir")
        address = config["peer"]["listen"].rpartition(":")[0].strip("[]")
        for variable, wanted, actual in [
            ("pgctl_cluster_name", self.shared["pgctl_cluster_name"], config["cluster"]["name"]),
            ("pgctl_node_name", self.name, config["node"]["name"]),
            ("pgctl_witness", self.witness, data_dir is None),
            ("pgctl_address", self.facts["address"] or address, address),
            ("pgctl_data_dir", data_dir and (self.facts["data_dir"].rstrip("/") or data_dir), data_dir),
        ]:
            require(wanted == actual, f'{variable} is "{wanted}", but {self.host} is set up with "{actual}".')
        if not self.witness:
            require(
                repositories(config) or not self.shared["pgctl_repository"],
                f"pgctl_repository is set, but {self.host} has no repository. Add it to each node.toml first.",
            )
            require(
                self.shared["pgctl_repository_key"] in ["", *self.facts["key_digests"]],
                f"pgctl_repository_key is not the key of a repository on {self.host}. The role never adds or replaces "
                "the key of an existing cluster.",
            )
        return config

    def is_unfinished_first_node(self):
        """Whether "pgctl init" was interrupted here. It sets join_only as soon as the cluster exists."""
        cluster = self.config and self.config["cluster"]
        return bool(cluster) and not cluster["join_only"] and len(cluster["members"]) == 1

    def setup_options(self):
        options = ["--name", self.name]
        if self.facts["address"]:
            options += ["--address", self.facts["address"]]
        if self.witness:
            options.append("--witness")
        else:
            options += ["--bin-dir", f"/usr/lib/postgresql/{self.major}/bin"]
            if self.facts["data_dir"]:
                options += ["--data-dir", self.facts["data_dir"]]
        return options + self.facts["options"]

    def main_packages(self):
        """Returns the packages of pgctl and PostgreSQL that are missing or have another version."""
        packages = {}
        if self.packages.get("pgctl") != self.package_version:
            packages["deb"] = self.facts["package"]
        postgresql = [] if self.witness else [f"postgresql-{self.major}", f"postgresql-client-{self.major}"]
        if self.version and any(self.packages.get(name) != self.version for name in postgresql):
            packages["apt"] = [f"{name}={self.version}" for name in postgresql]
        elif any(name not in self.packages for name in postgresql):
            packages["apt"] = postgresql
        return packages

    def plan(self, member):
        """Plans this host's packages. `member` is its entry in the cluster, or None if it is still to be set up."""
        main = self.main_packages()
        install, upgrade = ({}, main) if member else (main, {})
        extras = [name for name in self.facts["extra_packages"] if name not in self.packages and not self.witness]
        if extras:
            install["apt"] = install.get("apt", []) + extras
        # An interrupted update can leave a server that runs older binaries than the installed ones. A server that
        # is down reports version 0.
        runs_other = member and self.version_num and member["version_num"] not in (0, self.version_num)
        return {
            "name": self.name,
            "options": self.setup_options(),
            "install": install,
            "upgrade": upgrade,
            "restart": bool("apt" in upgrade or runs_other),
            "runs": {"name": self.name, "agent_version": self.release, "version_num": self.version_num},
        }


def check_variables(hosts):
    for variable, value in hosts[0].shared.items():
        others = [host for host in hosts if host.shared[variable] != value]
        require(not others, f"{variable} differs between {hosts[0].host} and {names(others)}.")
    for host in hosts:
        same = [other for other in hosts if other.name == host.name]
        require(len(same) == 1, f'{names(same)} have the same pgctl_node_name, "{host.name}".')
    require(not all(host.witness for host in hosts), "The cluster needs a host that is not a witness.")


def choose_first_node(hosts):
    """Returns the host on which to create the cluster, if it is certain that there is none."""
    used = [host for host in hosts if host.facts["files"]]
    resumes = len(used) == 1 and used[0].is_unfinished_first_node()
    configured = [host for host in hosts if host.config]
    require(
        resumes or not configured,
        f"No agent responds, although a node is set up on {names(configured)}. Refusing to create a second cluster. "
        'Start the agents, or see "pgctl logs --agent".',
    )
    files = "; ".join(f"{host.host} has {', '.join(host.facts['files'])}" for host in used)
    require(
        resumes or not used,
        f"Refusing to create a cluster, because {files}. To keep that database, adopt it with "
        '"pgctl init --data-dir" first. Otherwise move the files away.',
    )
    require(
        hosts[0].shared["pgctl_create"],
        f"There is no cluster on {names(hosts)}. To create an empty one, run the play with -e pgctl_create=true.",
    )
    return used[0] if resumes else next(host for host in hosts if not host.witness)


def current_cluster(hosts):
    """Returns the most recent state of the cluster that the hosts report, or None if none reports one."""
    reporting = [host for host in hosts if host.cluster and host.cluster["cluster_id"]]
    if not reporting:
        return None
    ids = ", ".join(f"{host.host} in {host.cluster['cluster_id']}" for host in reporting)
    require(
        len({host.cluster["cluster_id"] for host in reporting}) == 1, f"The hosts are in different clusters: {ids}."
    )
    current = [host.cluster for host in reporting if host.cluster["raft_leader"]]
    require(current, 'The cluster has no majority of running agents, so its state is unknown. See "pgctl explain".')
    return max(current, key=lambda cluster: cluster["applied_index"])


def check_members(hosts, cluster):
    by_name = {host.name: host for host in hosts}
    for member in cluster["members"]:
        name, host = member["name"], by_name.get(member["name"])
        require(
            host,
            f'Node "{name}" is a member of the cluster, but not in the inventory. The role never removes a node: add '
            'it to the inventory, or run "pgctl member remove".',
        )
        require(
            host.config or not member["holder"],
            f'{host.host} has no {NODE_FILE}, but is still the primary. Wait for the failover, or see "pgctl explain".',
        )
        require(
            host.witness == (member["kind"] == "witness"),
            f"pgctl_witness of {host.host} contradicts the cluster, where it is a {member['kind']} node.",
        )
        require(
            not member["agent_version"] or is_supported(member["agent_version"]),
            f"{host.host} runs pgctl {member['agent_version']}, but the role needs 0.4 or later. Update it manually.",
        )
        major = str(member["version_num"] // 10000)
        require(
            major in ("0", host.major),
            f"pgctl_postgresql_major is {host.major}, but {host.host} runs PostgreSQL {major}. Change the major version "
            'with "pgctl upgrade" first.',
        )


def describe(packages):
    return packages.get("apt", []) + ([os.path.basename(packages["deb"])] if "deb" in packages else [])


def summarize(plan):
    nodes = plan["nodes"]
    lines = [
        f"{host}: install {', '.join(describe(node['install']))}" for host, node in nodes.items() if node["install"]
    ]
    if plan["create"]:
        lines.append(f"{plan['contact']}: create the cluster")
    lines += [f"{host}: join the cluster" for host in plan["join"]]
    for host in plan["outdated"]:
        steps = describe(nodes[host]["upgrade"]) + (["restart PostgreSQL"] if nodes[host]["restart"] else [])
        lines.append(f"{host}: update ({', '.join(steps)})")
    return lines


def make_plan(inspections):
    # The order of the inventory never matters.
    hosts = sorted(map(Host, inspections), key=lambda host: host.host)
    check_variables(hosts)
    cluster = current_cluster(hosts)
    # The hosts that are set up, with their entries in the cluster. The others join it, or repeat an interrupted join.
    members = {}
    if cluster:
        check_members(hosts, cluster)
        entries = {member["name"]: member for member in cluster["members"]}
        members = {
            host: entries[host.name] for host in hosts if host.config and entries.get(host.name, {}).get("voter")
        }
        # The contact runs the commands for the whole cluster. Prefer a data node, which can validate settings.
        running = [host for host in members if host.cluster and host.cluster["answered_by"] == host.name]
        require(running, 'No voter\'s agent responds on its own host. See "pgctl status".')
        contact = min(running, key=lambda host: (not host.is_unfinished_first_node(), host.witness))
    else:
        contact = choose_first_node(hosts)
    nodes = {host.host: host.plan(members.get(host)) for host in hosts}
    if cluster:
        nodes[contact.host]["options"] = []
    else:
        nodes[contact.host]["options"] += ["--cluster-name", contact.shared["pgctl_cluster_name"]]
        nodes[contact.host]["options"] += contact.shared["pgctl_init_options"]
        if contact.shared["pgctl_repository"]:
            nodes[contact.host]["options"] += ["--repository", contact.shared["pgctl_repository"]]
        if contact.shared["pgctl_repository_key"]:
            nodes[contact.host]["options"] += ["--repository-key-file", KEY_FILE]
    outdated = [host for host in members if nodes[host.host]["upgrade"] or nodes[host.host]["restart"]]
    lowered = [name for member in members.values() for name in member["lowered"]]
    require(
        not (lowered and any(nodes[host.host]["restart"] for host in outdated)),
        f'The primary must restart first to lower {", ".join(lowered)}. Run "pgctl restart --pending" before the update.',
    )
    plan = {
        "errors": [],
        "nodes": nodes,
        "contact": contact.host,
        "create": not cluster or contact.is_unfinished_first_node(),
        "join": [host.host for host in hosts if host not in members and host is not contact],
        "outdated": [host.host for host in sorted(outdated, key=lambda host: members[host]["holder"])],
    }
    return {**plan, "summary": summarize(plan)}


def pgctl_plan(inspections):
    """Returns the plan, or only its "errors" if the play must stop."""
    try:
        return make_plan(inspections)
    except Refusal as refusal:
        return {"errors": [str(refusal)]}


class FilterModule:
    def filters(self):
        return {"pgctl_plan": pgctl_plan, "pgctl_key_files": pgctl_key_files, "pgctl_key_digest": pgctl_key_digest}
