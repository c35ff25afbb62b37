//! Compiles the `.proto` files with protox, a compiler in pure Rust, so that no `protoc` needs to be installed.

mod build_enums;
mod build_requests;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "proto/peer.proto",
        "proto/control.proto",
        "proto/supervision.proto",
        "proto/archive.proto",
        "proto/procedure.proto",
        "proto/rollout.proto",
        "proto/upgrade.proto",
    ];
    for file in files {
        println!("cargo:rerun-if-changed={file}");
    }
    let descriptors = protox::compile(files, ["proto"])?;
    // Generate `decode_request`, with one match arm for each RPC that users call.
    let mut arms = String::new();
    for file in &descriptors.file {
        for service in &file.service {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                arms.extend(build_requests::arm(
                    &path,
                    method.input_type(),
                    method.server_streaming(),
                ));
            }
        }
    }
    build_requests::emit(&arms)?;
    // Generate the names of enum values, and the code that keeps enum fields equal to their string counterparts.
    let pool = protox::prost_reflect::DescriptorPool::from_file_descriptor_set(descriptors.clone())?;
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("enums.rs"), build_enums::code(&pool)?)?;
    // gRPC reflection keeps the descriptors in memory, so they are embedded without comments and internal protocols.
    let mut public = descriptors.clone();
    public
        .file
        .retain(|file| !["peer.proto", "supervision.proto"].contains(&file.name()));
    public
        .file
        .iter_mut()
        .for_each(|file| file.source_code_info = None);
    std::fs::write(
        out.join("descriptors.bin"),
        protox::prost::Message::encode_to_vec(&public),
    )?;
    // Generate the messages and services.
    let attributes = build_enums::attributes(&pool).into_iter();
    attributes
        .fold(tonic_prost_build::configure(), |builder, (field, attribute)| {
            builder.field_attribute(field, attribute)
        })
        .codec_path("crate::codec::Codec")
        // The generated `connect` methods skip TLS. Channels come from `trust::Connector`.
        .build_transport(false)
        // `pgctl -o json` serializes these messages directly. Maps are `BTreeMap`s, so that the order of the output is
        // stable.
        .type_attribute(".pgctl.control.v1", "#[derive(serde::Serialize)]")
        .type_attribute(".pgctl.archive.v1", "#[derive(serde::Serialize)]")
        .type_attribute(".pgctl.procedure.v1", "#[derive(serde::Serialize)]")
        .type_attribute(".pgctl.rollout.v1", "#[derive(serde::Serialize)]")
        .type_attribute(".pgctl.upgrade.v1", "#[derive(serde::Serialize)]")
        .type_attribute(
            ".pgctl.control.v1.DepartureStatus",
            "#[derive(serde::Deserialize)] #[serde(default)]",
        )
        .btree_map(".pgctl.control.v1")
        .compile_fds(descriptors)?;
    Ok(())
}
