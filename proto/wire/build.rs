//! Generates `wire::pb` and `wire::csi` from the .proto files. Maps become ordered maps, so that encoding is
//! deterministic.

use protox::prost::Message;
use std::path::PathBuf;

const FILES: &[&str] = &[
    "gossip",
    "exports",
    "mesh",
    "attribution",
    "model",
    "sso",
    "access",
    "command",
    "state",
    "session",
    "rpc",
    "events",
    "ingress",
    "traffic",
    "multiregion",
];
/// Fields that hold encoded messages or parts of them. They share the memory of the message that they came in.
const ENCODED: [&str; 7] = [
    "ServerMessage.routing",
    "ServerMessage.routing_delta",
    "ServerMessage.routing_chunk",
    "ServerMessage.large",
    "ServerMessage.large_chunk",
    "RoutedService.instances",
    "ServiceDelta.instances",
];

fn main() -> std::io::Result<()> {
    let own = FILES.iter().map(|name| format!("proto/meshctl/v1/{name}.proto"));
    let paths: Vec<String> = own.chain(["proto/csi/v1/csi.proto".to_owned()]).collect();
    for path in &paths {
        println!("cargo:rerun-if-changed={path}");
    }
    let config = ENCODED
        .iter()
        .fold(tonic_prost_build::configure(), |config, field| config.bytes(format!(".meshctl.v1.{field}")));
    let descriptors = protox::compile(&paths, ["proto"]).map_err(std::io::Error::other)?;
    let out_dir = PathBuf::from(std::env::var_os("OUT_DIR").unwrap_or_default());
    std::fs::write(out_dir.join("descriptors.bin"), descriptors.encode_to_vec())?;
    config.btree_map(".").compile_fds(descriptors)
}
