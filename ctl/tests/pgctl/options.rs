//! Tests that the options select one cluster, whatever the command, and that none is ignored silently.

use crate::agent::*;
use crate::ownership::Site;
use proto::control::Cluster;
use std::process::{Command, Output};

/// A default cluster, and others that are saved as contexts. The repositories have dumps of the first two.
struct Clusters {
    site: Site,
    main: RunningAgent,
    staging: RunningAgent,
    /// Also named "main", and saved as "twin".
    _twin: RunningAgent,
}

impl Clusters {
    fn new() -> Clusters {
        let agent = |name: &str, id: &str| {
            let cluster = Cluster {
                name: name.to_owned(),
                system_id: id.to_owned(),
                cluster_id: id.to_owned(),
                ..cluster()
            };
            scripted(Script {
                cluster,
                ..Script::default()
            })
        };
        let (main, staging, twin) = (agent("main", "1"), agent("staging", "2"), agent("main", "3"));
        let site = Site::new(&[("main", "1", "1"), ("staging", "2", "2")]);
        let mut contexts = format!("endpoints = [\"{}\"]\n", main.address);
        for (name, agent) in [("staging", &staging), ("test", &staging), ("twin", &twin)] {
            contexts += &format!("[clusters.{name}]\nendpoints = [\"{}\"]\n", agent.address);
        }
        std::fs::write(site.path("context.toml"), contexts).expect("could not write the contexts");
        Clusters {
            site,
            main,
            staging,
            _twin: twin,
        }
    }

    /// Runs a command line, which can begin with assignments of variables.
    fn run(&self, line: &str) -> Output {
        let (variables, words): (Vec<_>, Vec<_>) =
            line.split(' ').partition(|word| word.starts_with("PGCTL_"));
        Command::new(env!("CARGO_BIN_EXE_pgctl"))
            .args(words)
            .env_clear()
            .env("PGCTL_CONTEXT", self.site.path("context.toml"))
            .env("PGCTL_NODE_CONFIG", self.site.file(None, "old.key"))
            .envs(variables.iter().filter_map(|it| it.split_once('=')))
            .output()
            .expect("could not run pgctl")
    }

    #[track_caller]
    fn expect(&self, line: &str, exit_code: i32, text: &str) {
        let output = self.run(line);
        let printed = out(&output) + &err(&output);
        assert!(
            code(&output) == exit_code && printed.contains(text),
            "{line}: {:?} {printed}",
            output.status
        );
    }
}

#[test]
fn the_cluster_option_selects_the_same_agents_and_backups() {
    let clusters = Clusters::new();
    for (command, of_staging) in [
        ("list", "staging: primary"),
        ("backup expire --last 1 --dry-run", "staging, incarnation 2"),
        ("repo take-over --by 9 --dry-run", "staging, incarnation 2"),
    ] {
        for name in ["staging", "test"] {
            clusters.expect(&format!("--cluster {name} {command}"), 0, of_staging);
            clusters.expect(&format!("{command} --cluster {name}"), 0, of_staging);
            clusters.expect(&format!("PGCTL_CLUSTER={name} {command}"), 0, of_staging);
        }
        clusters.expect(&format!("{command} --cluster main"), 0, "main");
    }
    clusters.expect(
        "--cluster test logs --agent",
        2,
        "this node belongs to cluster \"main\"",
    );
    clusters.expect("--cluster test ping", 3, "connection string");
    clusters.expect(
        "--cluster test repo adopt --repository near --lost -y",
        2,
        "--cluster",
    );
    clusters.expect("--cluster test init", 2, "--cluster-name");
}

#[test]
fn options_that_could_mean_two_clusters_are_refused() {
    let clusters = Clusters::new();
    let (main, staging) = (clusters.main.address, clusters.staging.address);
    let before = clusters.site.contents();
    for command in ["resume", "restore --commit -y", "backup expire --last 1"] {
        for endpoint in [format!("PGCTL_ENDPOINT={main}"), format!("-e {main}")] {
            clusters.expect(
                &format!("{endpoint} {command} --cluster staging"),
                2,
                "which cluster is meant",
            );
        }
    }
    clusters.expect("resume --cluster other", 2, "belong to cluster \"main\"");
    clusters.expect(
        &format!("resume -e {staging} --cluster main"),
        2,
        "belong to cluster \"staging\"",
    );
    clusters.expect(
        &format!("-e {staging} backup expire --last 1"),
        2,
        "belongs to cluster \"main\"",
    );
    for command in ["backup expire --last 1", "backup delete any -y"] {
        clusters.expect(
            &format!("PGCTL_ENDPOINT={staging} {command}"),
            2,
            "which cluster is meant",
        );
    }
    clusters.expect(
        &format!("PGCTL_ENDPOINT={staging} restore --commit -y"),
        2,
        "does not describe a node",
    );
    clusters.expect("--cluster twin backup expire --last 1", 1, "only other clusters");
    let file = clusters.site.file(None, "old.key");
    let of_other_cluster = format!("restore --commit -y --cluster test --config {}", file.display());
    clusters.expect(&of_other_cluster, 2, "does not describe a node");
    assert!(before == clusters.site.contents());
    for agent in [&clusters.main, &clusters.staging] {
        assert_eq!(
            agent.agent.script.lock().expect("the lock is poisoned").requests,
            [""; 0]
        );
    }

    // Another address of the same cluster is fine, and the command line overrides the environment.
    clusters.expect(
        &format!("-e localhost:{} --cluster test list", staging.port()),
        0,
        "staging: primary",
    );
    clusters.expect(
        &format!("PGCTL_CLUSTER=staging -e {main} list"),
        0,
        "main: primary",
    );

    let contexts =
        format!("[clusters.main]\nendpoints = [\"{staging}\"]\n[clusters.staging]\nendpoints = [\"{main}\"]");
    std::fs::write(clusters.site.path("context.toml"), contexts).expect("could not write the contexts");
    clusters.expect("dump list --cluster main", 2, "belongs to cluster \"main\"");
    clusters.expect("dump list --cluster staging", 2, "which cluster is meant");
}

#[test]
fn an_option_that_does_not_apply_is_refused_or_named() {
    let clusters = Clusters::new();
    let (in_place, into) = (
        "restore --in-place --to-immediate",
        "restore --into /nonexistent/data",
    );
    let scratch = "restore --scratch /nonexistent -d shop --file /nonexistent/file";
    for (command, option) in [
        (in_place, "--without-libraries"),
        (in_place, "--incarnation 7"),
        (in_place, "--connection dbname=app"),
        (into, "--action pause"),
        (into, "--connection dbname=app"),
        (into, "--node n1"),
        (scratch, "--clean"),
        ("dump restore d --file /nonexistent/file", "--table orders"),
        ("dump restore d --file /nonexistent/file", "--clean"),
    ] {
        let name = option.split(' ').next().unwrap_or_default();
        clusters.expect(&format!("{command} {option}"), 2, name);
    }
    for (command, option) in [
        (scratch, "--port 5499"),
        (scratch, "--action pause"),
        ("restore --dry-run --to-immediate", "--exclusive"),
        ("generate alerts", "--interface eth0"),
        ("generate alerts", "--output json"),
        ("version --client", "--cluster staging"),
        ("dsn parse host=a", "--endpoint n1"),
        ("repo inspect", "--cluster main"),
    ] {
        let output = clusters.run(&format!("{command} {option}"));
        let warning = format!(
            "option {} has no effect",
            option.split(' ').next().unwrap_or_default()
        );
        assert!(
            err(&output).contains(&warning),
            "{command} {option}: {}",
            err(&output)
        );
    }
    assert_eq!(err(&clusters.run("--cluster test --timeout 5 list")), "");
}

#[test]
fn a_dry_run_names_its_objects_and_changes_nothing() {
    let clusters = Clusters::new();
    let before = clusters.site.contents();
    let new_key = clusters.site.file(None, "new.key");
    let rekey = format!("{} --config {}", clusters.site.rekey(), new_key.display());
    for (command, objects) in [
        (rekey.as_str(), "the data keys of main/1, in repository far"),
        ("repo take-over --by 9 --yes", "from cluster 1 to cluster 9"),
        ("backup verify --repair", "main, incarnation 1"),
    ] {
        clusters.expect(&format!("{command} --dry-run"), 0, objects);
        assert!(before == clusters.site.contents(), "{command}");
    }
    // A script needs no new option, and gets the same description.
    clusters.expect(&rekey, 0, "the data keys of main/1, in repository far");
    assert!(before != clusters.site.contents());
}
