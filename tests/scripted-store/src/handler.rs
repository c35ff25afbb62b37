//! Handles one HTTP request to the scripted store, an in-memory imitation of S3 and Google Cloud Storage for tests.
//!
//! The handler classifies the request, asks the test's script for a `Behavior`, and then serves the request correctly
//! or with that fault. `Inner` is the store's shared state: the script, and the objects, keyed as `bucket/key`.

use crate::series::{HEAD_BYTES, Series};
use crate::{Behavior, Inner, Operation};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::http::response::Builder;
use hyper::{Method, Request, Response, StatusCode};
use std::collections::BTreeSet;
use std::fmt::Write;

type HttpResponse = Response<Full<Bytes>>;

/// A fixed modification time, in HTTP and ISO 8601 format. No test depends on it.
const MODIFIED: (&str, &str) = ("Sat, 21 Nov 2026 00:00:00 GMT", "2026-11-21T00:00:00.000Z");

pub(crate) async fn handle_request(
    inner: &Inner,
    request: Request<Incoming>,
) -> Result<HttpResponse, hyper::Error> {
    let (head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    let path = percent_decode(head.uri.path().trim_start_matches('/'));
    let query = head.uri.query().unwrap_or_default();
    let bucket = path.split('/').next().unwrap_or_default().to_owned();
    let is_bulk_delete = head.method == Method::POST && query.starts_with("delete");
    // Classify the request. Anything that is not a put, a delete or a listing is a GET or HEAD of one object.
    let (operation, key) = match head.method {
        Method::PUT => (Operation::Put, path),
        Method::DELETE => (Operation::Delete, path),
        _ if is_bulk_delete => (Operation::Delete, path),
        _ if query.contains("list-type=2") => {
            let prefix = parameter(query, "prefix").unwrap_or_default();
            (Operation::List, format!("{bucket}/{prefix}"))
        }
        _ => (Operation::Get, path),
    };
    // Refusals, delays and hangs apply here to every operation. The other faults apply further down: in `put`, in
    // `get`, or to the response.
    let behavior = inner.behavior_for(operation, &key);
    match behavior {
        // S3 answers a bulk delete with status 200, and lists the denials in the body.
        Behavior::Refuse(403) if is_bulk_delete => return Ok(deny_many(&String::from_utf8_lossy(&body))),
        Behavior::ColdStorage if head.method == Method::GET => {
            let text = "<Error><Code>InvalidObjectState</Code></Error>";
            return Ok(Response::builder().status(403).or_500(text.into()));
        }
        Behavior::Refuse(status) => return Ok(error(status)),
        Behavior::Delay(time) => tokio::time::sleep(time).await,
        Behavior::Hang => std::future::pending::<()>().await,
        _ => {}
    }
    // A put that must not overwrite an object, in the syntax of S3 or of Google Cloud Storage.
    let if_absent = head.headers.get("if-none-match").is_some_and(|it| it == "*")
        || head
            .headers
            .get("x-goog-if-generation-match")
            .is_some_and(|it| it == "0");
    // Like an S3 bucket with Object Lock, require a signed checksum algorithm on uploads, and only there.
    let has = |header| head.headers.contains_key(header);
    let signature = head.headers.get("authorization").and_then(|it| it.to_str().ok());
    let names_algorithm = signature.is_some_and(|it| it.contains("x-amz-sdk-checksum-algorithm"));
    let response = match operation {
        _ if names_algorithm && !has("x-amz-checksum-sha256") => error(400),
        Operation::Put if has("x-amz-date") && !names_algorithm => error(400),
        Operation::Put => put(inner, &key, body, if_absent, behavior),
        Operation::Get => {
            let range = head.headers.get("range").and_then(|it| it.to_str().ok());
            get(inner, &key, range, head.method == Method::HEAD, behavior)
        }
        Operation::Delete if is_bulk_delete => delete_many(inner, &bucket, &String::from_utf8_lossy(&body)),
        Operation::Delete => {
            let existed = delete(inner, &key);
            Response::builder()
                .status(if existed { 204 } else { 404 })
                .or_500(Bytes::new())
        }
        Operation::List => {
            let after = parameter(query, "continuation-token").or_else(|| parameter(query, "start-after"));
            list(
                inner,
                &bucket,
                &key,
                parameter(query, "delimiter").is_some(),
                after,
            )
        }
    };
    let sent_bytes = hyper::body::Body::size_hint(response.body()).lower();
    inner
        .sent_bytes
        .fetch_add(sent_bytes, std::sync::atomic::Ordering::Relaxed);
    // With a lost response, the operation has taken effect, but the client sees an error.
    Ok(if behavior == Behavior::LoseResponse {
        error(500)
    } else {
        response
    })
}

/// Stores an object. With `if_absent`, an existing object causes status 412 (precondition failed). `ClaimExists`
/// returns that status in any case. `DropWrite` and `KeepHalf` report success, but store nothing or half of the body.
fn put(inner: &Inner, key: &str, body: Bytes, if_absent: bool, behavior: Behavior) -> HttpResponse {
    let mut objects = inner.objects();
    if behavior == Behavior::ClaimExists || (if_absent && objects.contains_key(key)) {
        return error(412);
    }
    match behavior {
        Behavior::DropWrite => {}
        Behavior::KeepHalf => {
            objects.insert(key.to_owned(), body.slice(0..body.len() / 2));
        }
        _ => {
            objects.insert(key.to_owned(), body);
        }
    }
    with_object_headers(Response::builder()).or_500(Bytes::new())
}

/// Returns an object, or the part that the HTTP `range` header selects. `Corrupt` flips one bit in the response.
fn get(
    inner: &Inner,
    key: &str,
    range: Option<&str>,
    is_head_request: bool,
    behavior: Behavior,
) -> HttpResponse {
    let bounds = range.and_then(|range| range.strip_prefix("bytes=")?.split_once('-'));
    let needs_only_head = is_head_request
        || bounds.is_some_and(|(_, last)| last.parse().is_ok_and(|last: usize| last < HEAD_BYTES));
    let generated = Series::find(&mut inner.series(), key)
        .filter(|(_, series, number)| series.has(*number))
        .map(|(_, series, _)| {
            (
                if needs_only_head {
                    series.head.clone()
                } else {
                    series.content()
                },
                series.size,
            )
        });
    let stored = || {
        inner
            .objects()
            .get(key)
            .map(|object| (object.clone(), object.len()))
    };
    let Some((mut object, size)) = generated.or_else(stored) else {
        return error(404);
    };
    if behavior == Behavior::Corrupt && !object.is_empty() {
        let mut changed = object.to_vec();
        let middle = changed.len() / 2;
        changed[middle] ^= 1;
        object = changed.into();
    }
    let Some((first, last)) = bounds else {
        let length = with_object_headers(Response::builder()).header("content-length", size);
        return length.or_500(if is_head_request { Bytes::new() } else { object });
    };
    // The bounds are inclusive. A missing bound means the start or the end of the object.
    let first: usize = first.parse().unwrap_or(0);
    let last = last.parse().unwrap_or(usize::MAX).min(size.saturating_sub(1));
    if first > last || first >= size {
        return error(416);
    }
    with_object_headers(Response::builder())
        .status(StatusCode::PARTIAL_CONTENT)
        .header("content-range", format!("bytes {first}-{last}/{size}"))
        .or_500(object.slice(first..=last))
}

/// Returns whether the object may have existed.
fn delete(inner: &Inner, key: &str) -> bool {
    let (mut objects, mut all_series) = (inner.objects(), inner.series());
    let Some((prefix, series, number)) = Series::find(&mut all_series, key) else {
        return objects.remove(key).is_some();
    };
    if series.delete(number) {
        let prefix = prefix.clone();
        objects.remove(&prefix);
        all_series.remove(&prefix);
    }
    true
}

/// Handles S3's bulk delete, whose XML `body` lists the keys.
fn delete_many(inner: &Inner, bucket: &str, body: &str) -> HttpResponse {
    let mut document = String::from("<DeleteResult>");
    for fragment in body.split("<Key>").skip(1) {
        let key = fragment.split("</Key>").next().unwrap_or_default();
        inner.objects().remove(&format!("{bucket}/{key}"));
        let _ = write!(document, "<Deleted><Key>{key}</Key></Deleted>");
    }
    xml(document + "</DeleteResult>")
}

fn deny_many(body: &str) -> HttpResponse {
    let mut document = String::from("<DeleteResult>");
    for (key, _) in body.split("<Key>").filter_map(|it| it.split_once("</Key>")) {
        let _ = write!(
            document,
            "<Error><Key>{key}</Key><Code>AccessDenied</Code><Message>Access Denied</Message></Error>"
        );
    }
    xml(document + "</DeleteResult>")
}

/// Lists the objects below `prefix`, which includes the bucket. If `delimited` is set, keys with a further slash are
/// grouped into common prefixes, like directories. Otherwise the response has one page of the keys that follow `after`.
fn list(inner: &Inner, bucket: &str, prefix: &str, delimited: bool, after: Option<String>) -> HttpResponse {
    const PAGE_SIZE: usize = 1000;
    let mut document = String::from("<ListBucketResult>");
    let mut common_prefixes = BTreeSet::new();
    let bucket_prefix_len = bucket.len() + 1;
    let (objects, mut all_series) = (inner.objects(), inner.series());
    let after = after.map(|after| format!("{bucket}/{after}"));
    // A page can end within a series.
    let (first, first_number) = match after
        .as_ref()
        .and_then(|after| Series::find(&mut all_series, after))
    {
        Some((prefix, _, number)) => (prefix.clone(), number + 1),
        None => (after.map(|after| after + "\0").unwrap_or_default(), 0),
    };
    let mut count = 0;
    'page: for (key, object) in objects.range(first.clone().max(prefix.to_owned())..) {
        let Some(rest) = key.strip_prefix(prefix) else {
            break;
        };
        if let Some(at) = rest.find('/').filter(|_| delimited) {
            common_prefixes.insert(&key[bucket_prefix_len..=prefix.len() + at]);
            continue;
        }
        let series = all_series.get(key);
        let generated = series
            .into_iter()
            .flat_map(|it| it.keys(key, if *key == first { first_number } else { 0 }));
        for key in generated.chain(series.is_none().then(|| key.clone())) {
            let (key, size) = (
                &key[bucket_prefix_len..],
                series.map_or(object.len(), |it| it.size),
            );
            let _ = write!(
                document,
                "<Contents><Key>{key}</Key><LastModified>{}</LastModified><Size>{size}</Size><ETag>\"x\"</ETag></Contents>",
                MODIFIED.1
            );
            count += 1;
            if !delimited && count == PAGE_SIZE {
                let _ = write!(document, "<NextContinuationToken>{key}</NextContinuationToken>");
                break 'page;
            }
        }
    }
    for common_prefix in common_prefixes {
        let _ = write!(
            document,
            "<CommonPrefixes><Prefix>{common_prefix}</Prefix></CommonPrefixes>"
        );
    }
    xml(document + "</ListBucketResult>")
}

fn xml(text: String) -> HttpResponse {
    Response::builder()
        .header("content-type", "application/xml")
        .or_500(text.into())
}

fn error(status: u16) -> HttpResponse {
    let code = match status {
        403 => "AccessDenied",
        404 => "NoSuchKey",
        412 => "PreconditionFailed",
        503 => "SlowDown",
        507 => "InsufficientStorage",
        _ => "InternalError",
    };
    let text = format!("<Error><Code>{code}</Code><Message>as it was told</Message></Error>");
    Response::builder().status(status).or_500(text.into())
}

fn with_object_headers(builder: Builder) -> Builder {
    builder
        .header("etag", "\"x\"")
        .header("last-modified", MODIFIED.0)
}

/// Completes a response with `body`, or returns an empty 500 response if the builder holds an error.
trait Or500 {
    fn or_500(self, body: Bytes) -> HttpResponse;
}

impl Or500 for Builder {
    fn or_500(self, body: Bytes) -> HttpResponse {
        self.body(Full::new(body)).unwrap_or_else(|_| {
            let mut response = Response::new(Full::new(Bytes::new()));
            *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
            response
        })
    }
}

/// Returns the decoded value of a query parameter.
fn parameter(query: &str, name: &str) -> Option<String> {
    let value = query
        .split('&')
        .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
    value.map(percent_decode)
}

fn percent_decode(text: &str) -> String {
    let bytes = text.as_bytes();
    let mut out = Vec::with_capacity(bytes.len());
    let mut at = 0;
    while at < bytes.len() {
        let hex = text
            .get(at + 1..at + 3)
            .and_then(|hex| u8::from_str_radix(hex, 16).ok());
        match (bytes[at], hex) {
            (b'%', Some(byte)) => {
                out.push(byte);
                at += 3;
            }
            (byte, _) => {
                out.push(byte);
                at += 1;
            }
        }
    }
    String::from_utf8_lossy(&out).into_owned()
}
