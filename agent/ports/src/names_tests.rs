//! Tests of the address cache with a scripted resolver.

use super::*;
use crate::links::Connector;
use std::sync::mpsc::{Receiver, Sender, channel};
use tonic::codegen::{Service, http::Uri};

/// The result of a lookup.
type Answer = io::Result<Vec<SocketAddr>>;

/// A resolver whose lookups block until the test supplies their results.
#[derive(Default)]
struct Scripted {
    /// The lookups started so far, in order.
    asked: Mutex<Vec<(String, Sender<Answer>)>>,
}

impl LookUp for Scripted {
    fn look_up(&self, name: &str) -> Answer {
        let (sender, answer): (_, Receiver<Answer>) = channel();
        self.asked.lock().expect("not poisoned").push((name.to_owned(), sender));
        answer
            .recv()
            .unwrap_or_else(|_| Err(io::Error::other("the test is over")))
    }
}

impl Scripted {
    fn begun(&self, name: &str) -> usize {
        let asked = self.asked.lock().expect("not poisoned");
        asked.iter().filter(|(of, _)| of == name).count()
    }

    /// Completes the `nth` lookup of `name`, counted from 0.
    fn answer(&self, name: &str, nth: usize, answer: Answer) {
        let asked = self.asked.lock().expect("not poisoned");
        let found = asked.iter().filter(|(of, _)| of == name).nth(nth);
        found.expect("it was asked").1.send(answer).expect("it waits");
    }
}

fn at(text: &str) -> SocketAddr {
    text.parse().expect("an address")
}

fn names() -> (Names, Arc<Scripted>) {
    let scripted = Arc::new(Scripted::default());
    (Names::new(scripted.clone()), scripted)
}

fn wait(what: &str, condition: impl Fn() -> bool) {
    let begun = Instant::now();
    while !condition() {
        assert!(begun.elapsed() < Duration::from_secs(30), "{what}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

const NOW: Duration = Duration::ZERO;
const EVER: Duration = Duration::MAX;

#[test]
fn a_numeric_address_needs_nobody() {
    let (names, scripted) = names();
    assert_eq!(names.known("10.0.0.1:7", NOW), [at("10.0.0.1:7")]);
    assert_eq!(names.known("[::1]:7", NOW), [at("[::1]:7")]);
    assert!(scripted.asked.lock().expect("not poisoned").is_empty());
}

#[test]
fn a_name_whose_look_up_hangs_holds_no_other_up() {
    let (names, scripted) = names();
    assert_eq!(names.known("dead:7", NOW), []);
    assert_eq!(names.known("well:7", NOW), []);
    wait("both are looked up", || {
        scripted.begun("dead:7") + scripted.begun("well:7") == 2
    });
    scripted.answer("well:7", 0, Ok(vec![at("10.0.0.1:7")]));
    wait("the other is known", || {
        names.known("well:7", EVER) == [at("10.0.0.1:7")]
    });
    assert_eq!(names.known("dead:7", NOW), []);
    assert_eq!(
        scripted.begun("dead:7"),
        1,
        "one that has just begun is waited for"
    );
}

#[test]
fn an_address_changes_and_a_dead_record_takes_nothing_away() {
    let (names, scripted) = names();
    let next = |nth: usize, answer: Answer| {
        let before = *names.watch().borrow();
        let _ = names.known("n:7", NOW);
        wait("it is looked up", || scripted.begun("n:7") == nth + 1);
        scripted.answer("n:7", nth, answer);
        wait("it has ended", || *names.watch().borrow() > before);
        names.known("n:7", EVER)
    };
    assert_eq!(next(0, Ok(vec![at("10.0.0.1:7")])), [at("10.0.0.1:7")]);
    assert_eq!(next(1, Ok(vec![at("10.0.0.2:7")])), [at("10.0.0.2:7")]);
    assert_eq!(next(2, Err(io::Error::other("gone"))), [at("10.0.0.2:7")]);
    assert_eq!(next(3, Ok(vec![])), [at("10.0.0.2:7")]);
}

#[test]
fn what_a_hung_look_up_brings_does_not_replace_what_a_later_one_has_found() {
    let (names, scripted) = names();
    let _ = names.known("n:7", NOW);
    wait("another begins when patience is over", || {
        let _ = names.known("n:7", NOW);
        scripted.begun("n:7") == 2
    });
    scripted.answer("n:7", 1, Ok(vec![at("10.0.0.2:7")]));
    wait("it is known", || !names.known("n:7", EVER).is_empty());
    let before = *names.watch().borrow();
    scripted.answer("n:7", 0, Ok(vec![at("10.0.0.1:7")]));
    wait("the first has ended", || *names.watch().borrow() > before);
    assert_eq!(names.known("n:7", EVER), [at("10.0.0.2:7")]);
}

fn connector(names: Names) -> Connector {
    Connector {
        names,
        trust: trust::Trust::default(),
    }
}

#[tokio::test]
async fn a_connection_goes_to_the_last_address_while_the_resolver_hangs() {
    let (names, scripted) = names();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a port");
    let address = listener.local_addr().expect("bound");
    let _ = names.known("n:7", NOW);
    wait("it is looked up", || scripted.begun("n:7") == 1);
    // Nothing listens on the first address.
    scripted.answer("n:7", 0, Ok(vec![at("127.0.0.1:1"), address]));
    wait("it is known", || !names.known("n:7", EVER).is_empty());
    {
        let mut book = names.0.lock();
        let entry = book.get_mut("n:7").expect("known");
        let long_ago = Instant::now() - FOR_A_CONNECTION * 3;
        entry.last = Some((long_ago, long_ago));
    }
    let uri = Uri::from_static("http://n:7");
    let stream = connector(names).call(uri).await.expect("connected");
    assert_eq!(
        match stream.inner() {
            trust::Stream::Plain(stream) => stream.peer_addr().expect("a peer"),
            trust::Stream::Tls(_) => panic!("nobody has a secret here"),
        },
        address
    );
    assert_eq!(scripted.begun("n:7"), 2, "and a newer answer was asked for");
}

#[tokio::test]
async fn the_first_connection_waits_for_its_name_and_a_name_without_an_address_is_told() {
    let (names, scripted) = names();
    let calling = tokio::spawn(connector(names).call(Uri::from_static("http://n:7")));
    while scripted.begun("n:7") == 0 {
        tokio::task::yield_now().await;
    }
    scripted.answer("n:7", 0, Err(io::Error::other("no such name")));
    let refused = calling.await.expect("no panic").err().expect("it has no address");
    assert!(refused.to_string().contains("n:7"), "{refused}");
}
