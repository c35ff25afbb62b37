//! Tests the timeouts and the payloads of a store.

use super::*;
use crate::test_support::faulty_store::FaultyStore;
use object_store::memory::InMemory;

#[test]
fn splits_payload_into_bounded_chunks() {
    let object = Bytes::from_iter((0..WRITE_MAX * 5 / 2).map(|at| (at / 1000) as u8));
    let pieces = chunked_payload(&object);
    assert!(pieces.iter().all(|piece| piece.len() <= WRITE_MAX));
    assert_eq!(Bytes::from(pieces), object);
    assert_eq!(chunked_payload(&Bytes::new()).content_length(), 0);
}

#[tokio::test(start_paused = true)]
async fn calls_to_hung_store_time_out() {
    let store = Store::from_object_store("hung", FaultyStore::hung(&Arc::new(InMemory::new())));
    let calls = [
        store.create("a", Bytes::from_static(b"x")).await.err(),
        store.replace("a", Bytes::from_static(b"x")).await.err(),
        store.get("a").await.err(),
        store.read_head("a", 10).await.err(),
        store.list("a").await.err(),
        store.list_dirs("a").await.err(),
        store.delete("a").await.err(),
    ];
    for error in calls {
        assert!(matches!(error, Some(Error::Timeout { .. })), "{error:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn listing_timeout_applies_per_page() {
    let inner = Arc::new(InMemory::new());
    let quick = Store::from_object_store("quick", Arc::clone(&inner) as Arc<dyn ObjectStore>);
    for number in 0..5 {
        let key = format!("a/{number}");
        quick
            .create(&key, Bytes::from_static(b"x"))
            .await
            .expect("create the object");
    }
    let slow = Store::from_object_store(
        "slow",
        FaultyStore::slow(&inner, Duration::ZERO, CALL_TIMEOUT * 2 / 3),
    );
    assert_eq!(slow.list("a").await.expect("list the objects").len(), 5);
    let too_slow = Store::from_object_store(
        "slow",
        FaultyStore::slow(&inner, Duration::ZERO, CALL_TIMEOUT * 2),
    );
    assert!(matches!(too_slow.list("a").await, Err(Error::Timeout { .. })));
}
