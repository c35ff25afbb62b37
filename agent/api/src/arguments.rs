//! Enforces size limits on the fields of user requests, and formats those fields for the audit log.

use super::errors::invalid;
use bytes::Bytes;
use http_body_util::BodyExt;
use proto::DecodedRequest;
use serde_json::Value;
use tonic::Status;
use tonic::body::Body;
use trust::Role;
use units::Size;

/// The default size limit of a request.
const REQUEST_BYTES: usize = 256 << 10;
/// The size limit of rollout requests and of an administrator's settings requests. Equal to tonic's own limit.
const BULK_REQUEST_BYTES: usize = 4 << 20;
/// The size limit of a denied request, which is read only for the audit log.
const DENIED_REQUEST_BYTES: usize = 16 << 10;
/// Fields that have no size limit other than that of the whole request. `unset` must be able to name any stored tag.
const LONG_FIELDS: [&str; 6] = [
    "assignments.value",
    "follow",
    "plan.name",
    "plan.steps",
    "steps",
    "unset",
];
/// Keeps one long field from displacing the others in an audit record.
const RECORDED_FIELD_BYTES: usize = 1 << 10;

/// Reads and decodes the request for the RPC at `path`. Also returns the body, for the service.
/// `role` is `None` if the request will be denied.
pub async fn read(path: &str, mut body: Body, role: Option<Role>) -> Result<(Bytes, DecodedRequest), Status> {
    let limit = match role {
        None => DENIED_REQUEST_BYTES,
        Some(_) if path.starts_with("/pgctl.rollout.") => BULK_REQUEST_BYTES,
        // Comments in `postgres.hba` are sent, but do not count toward the limit on stored settings.
        Some(role) if role >= Role::Admin && path.ends_with("Settings") => BULK_REQUEST_BYTES,
        Some(_) => REQUEST_BYTES,
    };
    let mut bytes: Vec<u8> = Vec::new();
    while let Some(frame) = body.frame().await {
        if let Ok(data) = frame?.into_data() {
            bytes.extend_from_slice(&data);
        }
        if bytes.len() > limit {
            return Err(too_large("request", limit));
        }
    }
    let decoded = only_message(&bytes).and_then(|message| proto::decode_request(path, message));
    let decoded = decoded.ok_or_else(|| {
        invalid(
            "bad-request",
            "could not decode the request",
            "Send one uncompressed protobuf message.",
        )
    })?;
    Ok((Bytes::from(bytes), decoded))
}

/// Removes gRPC's prefix, which is a compression flag and a length.
fn only_message(body: &[u8]) -> Option<&[u8]> {
    let (compressed, rest) = body.split_first()?;
    let (length, message) = rest.split_first_chunk::<4>()?;
    (*compressed == 0 && u32::from_be_bytes(*length) as usize == message.len()).then_some(message)
}

/// Rejects text that exceeds [`limits::TEXT_BYTES`]. `field` is the dotted path of `value`, empty for the request.
pub fn check_sizes(method: &str, field: &str, value: &Value) -> Result<(), Status> {
    // Fencing truncates its reason instead of failing.
    if LONG_FIELDS.contains(&field) || (method, field) == ("FenceNode", "reason") {
        return Ok(());
    }
    let check = |text: &str| match text.len() <= limits::TEXT_BYTES {
        true => Ok(()),
        false => Err(too_large(
            &format!("field {:?}", limits::truncate(field, 100)),
            limits::TEXT_BYTES,
        )),
    };
    match value {
        Value::String(text) => check(text),
        Value::Array(items) => items.iter().try_for_each(|item| check_sizes(method, field, item)),
        Value::Object(fields) => fields.iter().try_for_each(|(name, inner)| {
            check(name)?;
            check_sizes(method, format!("{field}.{name}").trim_start_matches('.'), inner)
        }),
        _ => Ok(()),
    }
}

fn too_large(subject: &str, limit: usize) -> Status {
    invalid(
        "too-large",
        format!("{subject} exceeds the size limit of {}", Size(limit as u64)),
        "Shorten the input. See docs/values.md.",
    )
}

/// Formats the fields as JSON, with secrets redacted and long values truncated.
pub fn for_audit(mut fields: Value) -> String {
    // Redact first: truncation could remove the text that identifies a secret.
    redact::json(&mut fields);
    shorten(&mut fields);
    fields.to_string()
}

fn shorten(value: &mut Value) {
    match value {
        Value::String(text) => *text = limits::truncate(text, RECORDED_FIELD_BYTES),
        Value::Array(items) => items.iter_mut().for_each(shorten),
        Value::Object(fields) => fields.values_mut().for_each(shorten),
        _ => {}
    }
}
