//! Compiles the `.proto` files with protox, a compiler in pure Rust, so that no `protoc` needs to be installed.

mod build_requests;
mod build_version;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    build_version::emit();
    let files = [
        "proto/peer.proto",
        "proto/control.proto",
        "proto/supervision.proto",
        "proto/archive.proto",
        "proto/rollout.proto",
        "proto/upgrade.proto",
    ];
    for file in files {
        println!("cargo:rerun-if-changed={file}");
    }
    let descriptors = protox::compile(files, ["proto"])?;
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
    tonic_prost_build::configure()
        // The generated `connect` methods skip TLS. Channels come from `trust::Connector`.
        .build_transport(false)
        // `pgctl -o json` prints these messages as they are, in an order that never changes.
        .type_attribute(".pgctl.control.v1", "#[derive(serde::Serialize)]")
        .type_attribute(".pgctl.archive.v1", "#[derive(serde::Serialize)]")
        .type_attribute(".pgctl.rollout.v1", "#[derive(serde::Serialize)]")
        .type_attribute(".pgctl.upgrade.v1", "#[derive(serde::Serialize)]")
        .btree_map(".pgctl.control.v1")
        .compile_fds(descriptors)?;
    Ok(())
}
