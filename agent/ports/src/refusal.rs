//! A refusal as `pgctl` reads it, whichever service it comes from.

use agent_core::ids::RequestId;
use tonic::metadata::{BinaryMetadataValue, MetadataValue};
use tonic::{Code, Status};

/// The metadata key of the id.
pub const ID: &str = "pgctl-id";
/// The metadata key of the next step, UTF-8.
pub const NEXT: &str = "pgctl-next-bin";
const REQUEST_ID_MAX: usize = 64;

/// What happened, a stable kebab-case id that programs may test, and what to do next.
#[must_use]
pub fn refuse(code: Code, id: &str, message: impl Into<String>, next: &str) -> Status {
    let message: String = message.into();
    // The message travels in an HTTP/2 header. A client treats an oversized header as a lost connection.
    let mut status = Status::new(code, limits::truncate(&message, limits::TEXT_BYTES));
    // Our ids are kebab-case, so that they always fit.
    if let Ok(value) = MetadataValue::try_from(id) {
        status.metadata_mut().insert(ID, value);
    }
    if !next.is_empty() {
        status
            .metadata_mut()
            .insert_bin(NEXT, BinaryMetadataValue::from_bytes(next.as_bytes()));
    }
    status
}

/// The client's id of a request.
///
/// # Errors
/// It is none, as a refusal.
pub fn request_id(id: String) -> Result<RequestId, Status> {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if id.is_empty() || id.len() > REQUEST_ID_MAX || !id.chars().all(plain) {
        return Err(refuse(
            Code::InvalidArgument,
            "bad-request-id",
            "invalid request ID: must be 1 to 64 letters, digits, hyphens, underscores or periods",
            "Use a unique ID for each request, such as a UUID.",
        ));
    }
    Ok(RequestId(id))
}
