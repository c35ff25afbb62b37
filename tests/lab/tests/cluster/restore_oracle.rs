//! Restores a generated history with many combinations of options, and judges each result by its rows.
//!
//! A request may give exactly the rows that the model expects, or be refused without a change. It must not be refused if
//! the model knows that it is possible. `PGCTL_TEST_SEED` selects the history and the requests.

mod destinations;
mod history;
mod requests;

use anyhow::{Result, ensure};
use destinations::{Outcome, Runner};
use history::History;
use lab::Lab;
use requests::{Destination, Request, Verdict};
use std::hash::{DefaultHasher, Hash, Hasher};

/// Returns a number that depends only on its arguments.
fn draw(seed: u64, purpose: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    (seed, purpose).hash(&mut hasher);
    hasher.finish()
}

/// Runs the requests that `choose` selects from all that the history allows.
async fn check(choose: impl Fn(&History, Vec<Request>) -> Vec<Request>) -> Result<()> {
    let seed = std::env::var("PGCTL_TEST_SEED").map_or(Ok(1), |text| text.parse())?;
    let lab = Lab::new()?;
    let Some(history) = History::generate(&lab, seed).await? else {
        return Ok(());
    };
    let mut all = requests::all(&history);
    all.sort_by_cached_key(|request| draw(seed, request));
    let mut chosen = choose(&history, all);
    // The cluster is down during the last destinations.
    chosen.sort_by_key(|request| request.destination);
    let mut runner = Runner::new(&lab, &history).await?;
    let mut faults = Vec::new();
    runner.check_printed_times()?;
    for request in &chosen {
        let outcome = runner.run(request).await;
        let is_right = match (&outcome, request.verdict) {
            (Ok(Outcome::Refused(_)), verdict) => verdict != Verdict::Possible,
            (Ok(Outcome::Planned), verdict) => verdict != Verdict::Impossible,
            (Ok(Outcome::Rows(rows)), verdict) => verdict != Verdict::Impossible && *rows == request.rows,
            (Err(_), _) => false,
        };
        if !is_right {
            faults.push(format!(
                "{request:?}: {:?}",
                outcome.map_err(|error| format!("{error:#}"))
            ));
        }
    }
    eprintln!(
        "oracle of seed {seed}: {} requests, {} faults",
        chosen.len(),
        faults.len()
    );
    ensure!(faults.is_empty(), "{}\n{history}", faults.join("\n"));
    Ok(())
}

/// Returns up to `limit` requests with as many different pairs of options as possible. A refusal hides the other options, so
/// each verdict has its own selection.
fn cover(all: &[Request], is_wanted: impl Fn(Destination) -> bool, limit: usize) -> Vec<Request> {
    let of_verdict = |verdict| {
        let wanted = all
            .iter()
            .filter(|it| it.verdict == verdict && is_wanted(it.destination));
        requests::cover_pairs(&Vec::from_iter(wanted), limit)
    };
    [Verdict::Possible, Verdict::Undecided, Verdict::Impossible]
        .map(of_verdict)
        .concat()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_run() -> Result<()> {
    check(|history, all| {
        let limit = |destination| {
            if destination == Destination::Preview {
                25
            } else {
                1
            }
        };
        let mut chosen = Destination::ALL
            .map(|one| cover(&all, |it| it == one, limit(one)))
            .concat();
        chosen.push(time_of_the_commit_before_the_first_backup(history, all));
        chosen
    })
    .await
}

/// Recovery stops before the next commit, of any transaction. That is possible if the backup has ended by then. The
/// second repository has expired nothing.
fn time_of_the_commit_before_the_first_backup(history: &History, all: Vec<Request>) -> Request {
    let is_wanted = |it: &Request| {
        (it.destination, it.repository) == (Destination::Directory, Some(1))
            && it.rows == [1]
            && matches!(&it.options[..], [target] if target.starts_with("--to-time"))
    };
    let mut request = all
        .into_iter()
        .find(is_wanted)
        .expect("every history has this request");
    request.verdict = if history.commits_within_first_backup.is_empty() {
        Verdict::Possible
    } else {
        Verdict::Impossible
    };
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by make oracle"]
async fn long_run() -> Result<()> {
    check(|_, mut all| {
        let restores = cover(&all, |it| it != Destination::Preview, usize::MAX);
        all.retain(|it| it.destination == Destination::Preview);
        [all, restores].concat()
    })
    .await
}
