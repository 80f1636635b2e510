//! Generates `wire::pb` and `wire::csi` from the .proto files. Maps become ordered maps, so that encoding is
//! deterministic.

use protox::prost::Message;
use protox::prost_reflect::prost_types::FileDescriptorSet;
use std::collections::BTreeSet;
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
/// Fields that hold encoded messages or parts of them. Their copies and chunks share one buffer.
const ENCODED: [&str; 8] = [
    "CompressedRouting.deflated",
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
    std::fs::write(out_dir.join("rpc_messages.rs"), rpc_messages(&descriptors))?;
    config.btree_map(".").codec_path("crate::codec::RpcCodec").compile_fds(descriptors)
}

/// A call of `rpc_message!` for each request and reply; see `src/codec.rs`.
fn rpc_messages(descriptors: &FileDescriptorSet) -> String {
    let methods = descriptors.file.iter().flat_map(|file| &file.service).flat_map(|service| &service.method);
    let names: BTreeSet<&str> = methods.flat_map(|method| [method.input_type(), method.output_type()]).collect();
    let mut code = String::new();
    for name in names {
        let path = name.replace(".meshctl.v1.", "pb::").replace(".csi.v1.", "csi::");
        code += &format!("rpc_message!(crate::{path});\n");
    }
    code
}
