//! Part of the build script. Generates `decode_request`, which decodes the request of any RPC that users call, so that
//! size limits and the audit log cover each new RPC automatically.

/// The packages whose RPCs users call.
const MODULES: [&str; 5] = ["control", "archive", "procedure", "rollout", "upgrade"];

/// Returns the match arm for one RPC, or `None` in a package that only agents use. `input` is a full protobuf type
/// name, and `streams` is whether the response is a stream.
pub fn arm(path: &str, input: &str, streams: bool) -> Option<String> {
    let (module, message) = input.strip_prefix(".pgctl.")?.split_once(".v1.")?;
    MODULES
        .contains(&module)
        .then(|| format!("{path:?} => decode::<{module}::{message}>(message, {streams}),\n"))
}

/// Writes `decode_request`, with the given match arms, to `requests.rs` in the build's output directory.
pub fn emit(arms: &str) -> Result<(), Box<dyn std::error::Error>> {
    let code = format!(
        "/// Decodes the request of the RPC at `path`. Returns `None` for an unknown RPC or a malformed message.\n\
         pub fn decode_request(path: &str, message: &[u8]) -> Option<DecodedRequest> {{\n\
         match path {{\n{arms}_ => None,\n}}\n}}\n"
    );
    std::fs::write(format!("{}/requests.rs", std::env::var("OUT_DIR")?), code)?;
    Ok(())
}
