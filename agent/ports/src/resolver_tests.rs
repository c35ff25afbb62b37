//! Tests of the address cache with a scripted resolver.

use super::*;
use crate::connections::Connector;
use std::sync::mpsc::{Receiver, Sender, channel};
use test_support::wait_until;
use tonic::codegen::{Service, http::Uri};

/// The result of a lookup.
type Answer = io::Result<Vec<SocketAddr>>;

/// A resolver whose lookups block until the test supplies their results.
#[derive(Default)]
struct ScriptedResolver {
    /// The lookups started so far, in order.
    lookups: Mutex<Vec<(String, Sender<Answer>)>>,
}

impl NameResolver for ScriptedResolver {
    fn resolve(&self, name: &str) -> Answer {
        let (sender, answer): (_, Receiver<Answer>) = channel();
        self.lookups
            .lock()
            .expect("not poisoned")
            .push((name.to_owned(), sender));
        answer
            .recv()
            .unwrap_or_else(|_| Err(io::Error::other("the test is over")))
    }
}

impl ScriptedResolver {
    fn lookup_count(&self, name: &str) -> usize {
        let lookups = self.lookups.lock().expect("not poisoned");
        lookups.iter().filter(|(requested, _)| requested == name).count()
    }

    /// Completes the `nth` lookup of `name`, counted from 0.
    fn answer(&self, name: &str, nth: usize, answer: Answer) {
        let lookups = self.lookups.lock().expect("not poisoned");
        let found = lookups.iter().filter(|(requested, _)| requested == name).nth(nth);
        found
            .expect("the lookup has started")
            .1
            .send(answer)
            .expect("the lookup is waiting for its result");
    }
}

fn at(text: &str) -> SocketAddr {
    text.parse().expect("an address")
}

fn names() -> (AddressCache, Arc<ScriptedResolver>) {
    let scripted = Arc::new(ScriptedResolver::default());
    (AddressCache::new(scripted.clone()), scripted)
}

/// A maximum age that forces a new lookup.
const REFRESH: Duration = Duration::ZERO;
/// A maximum age that accepts any cached result.
const NO_REFRESH: Duration = Duration::MAX;

#[test]
fn numeric_address_needs_no_lookup() {
    let (names, scripted) = names();
    assert_eq!(names.cached("10.0.0.1:7", REFRESH), [at("10.0.0.1:7")]);
    assert_eq!(names.cached("[::1]:7", REFRESH), [at("[::1]:7")]);
    assert!(scripted.lookups.lock().expect("not poisoned").is_empty());
}

#[test]
fn hung_lookup_does_not_delay_other_names() {
    let (names, scripted) = names();
    assert_eq!(names.cached("dead:7", REFRESH), []);
    assert_eq!(names.cached("well:7", REFRESH), []);
    wait_until("both are looked up", || {
        scripted.lookup_count("dead:7") + scripted.lookup_count("well:7") == 2
    });
    scripted.answer("well:7", 0, Ok(vec![at("10.0.0.1:7")]));
    wait_until("the responsive name is cached", || {
        names.cached("well:7", NO_REFRESH) == [at("10.0.0.1:7")]
    });
    assert_eq!(names.cached("dead:7", REFRESH), []);
    assert_eq!(
        scripted.lookup_count("dead:7"),
        1,
        "no second lookup may start while the first is recent"
    );
}

#[test]
fn follows_address_changes_and_survives_failures() {
    let (names, scripted) = names();
    // Forces lookup number `nth`, completes it with `answer`, and returns the addresses that are cached afterward.
    let next = |nth: usize, answer: Answer| {
        let before = *names.watch().borrow();
        let _ = names.cached("n:7", REFRESH);
        wait_until("the lookup has started", || {
            scripted.lookup_count("n:7") == nth + 1
        });
        scripted.answer("n:7", nth, answer);
        wait_until("the lookup has finished", || *names.watch().borrow() > before);
        names.cached("n:7", NO_REFRESH)
    };
    assert_eq!(next(0, Ok(vec![at("10.0.0.1:7")])), [at("10.0.0.1:7")]);
    assert_eq!(next(1, Ok(vec![at("10.0.0.2:7")])), [at("10.0.0.2:7")]);
    assert_eq!(next(2, Err(io::Error::other("gone"))), [at("10.0.0.2:7")]);
    assert_eq!(next(3, Ok(vec![])), [at("10.0.0.2:7")]);
}

#[test]
fn late_result_does_not_replace_newer_one() {
    let (names, scripted) = names();
    let _ = names.cached("n:7", REFRESH);
    wait_until("a second lookup starts after the first has timed out", || {
        let _ = names.cached("n:7", REFRESH);
        scripted.lookup_count("n:7") == 2
    });
    scripted.answer("n:7", 1, Ok(vec![at("10.0.0.2:7")]));
    wait_until("the newer result is cached", || {
        !names.cached("n:7", NO_REFRESH).is_empty()
    });
    let before = *names.watch().borrow();
    scripted.answer("n:7", 0, Ok(vec![at("10.0.0.1:7")]));
    wait_until("the first has ended", || *names.watch().borrow() > before);
    assert_eq!(names.cached("n:7", NO_REFRESH), [at("10.0.0.2:7")]);
}

fn connector(names: AddressCache) -> Connector {
    Connector {
        dialer: names,
        trust: trust::Trust::default(),
    }
}

#[tokio::test]
async fn connects_to_cached_address_while_resolver_hangs() {
    let (names, scripted) = names();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a port");
    let address = listener.local_addr().expect("bound");
    let _ = names.cached("n:7", REFRESH);
    wait_until("the lookup has started", || scripted.lookup_count("n:7") == 1);
    // Nothing listens on the first address.
    scripted.answer("n:7", 0, Ok(vec![at("127.0.0.1:1"), address]));
    wait_until("the addresses are cached", || {
        !names.cached("n:7", NO_REFRESH).is_empty()
    });
    {
        // Make the cached result stale, so that the connection starts a lookup, which never completes.
        let mut entries = names.0.lock();
        let entry = entries.get_mut("n:7").expect("known");
        let long_ago = Instant::now() - CONNECT_MAX_AGE * 3;
        entry.last = Some(super::Lookup {
            started: long_ago,
            finished: long_ago,
        });
    }
    let uri = Uri::from_static("http://n:7");
    let stream = connector(names).call(uri).await.expect("connected");
    assert_eq!(
        match stream.inner() {
            trust::Stream::Plain(stream) => stream.peer_addr().expect("a peer"),
            trust::Stream::Tls(_) => panic!("unexpected TLS without a cluster secret"),
        },
        address
    );
    assert_eq!(
        scripted.lookup_count("n:7"),
        2,
        "the connection must start a new lookup"
    );
}

#[tokio::test]
async fn first_connection_waits_and_reports_lookup_failure() {
    let (names, scripted) = names();
    let calling = tokio::spawn(connector(names).call(Uri::from_static("http://n:7")));
    while scripted.lookup_count("n:7") == 0 {
        tokio::task::yield_now().await;
    }
    scripted.answer("n:7", 0, Err(io::Error::other("no such name")));
    let refused = calling
        .await
        .expect("no panic")
        .err()
        .expect("the connection fails without an address");
    assert!(refused.to_string().contains("n:7"), "{refused}");
}
