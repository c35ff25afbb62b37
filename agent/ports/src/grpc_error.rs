//! Builds gRPC errors in the format that `pgctl` expects from every service.

use agent_core::ids::RequestId;
use tonic::metadata::{BinaryMetadataValue, MetadataValue};
use tonic::{Code, Status};

/// The metadata key of the error ID.
pub const ID: &str = "pgctl-id";
/// The metadata key of the hint, which is UTF-8 text.
pub const NEXT: &str = "pgctl-next-bin";
const REQUEST_ID_MAX: usize = 64;

/// Builds a status from a message, a stable kebab-case error ID for programs, and a hint for the user.
#[must_use]
pub fn refuse(code: Code, id: &str, message: impl Into<String>, hint: &str) -> Status {
    let message: String = message.into();
    // The message travels in an HTTP/2 header. A client treats an oversized header as a lost connection.
    let mut status = Status::new(code, limits::truncate(&message, limits::TEXT_BYTES));
    // Error IDs are kebab-case, so they are always valid metadata.
    if let Ok(value) = MetadataValue::try_from(id) {
        status.metadata_mut().insert(ID, value);
    }
    if !hint.is_empty() {
        status
            .metadata_mut()
            .insert_bin(NEXT, BinaryMetadataValue::from_bytes(hint.as_bytes()));
    }
    status
}

/// Validates a client's request ID.
///
/// # Errors
///
/// Returns `INVALID_ARGUMENT` if the ID is malformed.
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
