//! Compiles etcd's schemas in `proto/` to messages and clients. No server is generated, because the
//! server decodes and encodes the messages itself.

use std::error::Error;

const SCHEMAS: [&str; 6] = [
    "proto/etcdforwardpb.proto",
    "proto/etcdrestorepb.proto",
    "proto/etcdserverpb.proto",
    "proto/mvccpb.proto",
    "proto/v3electionpb.proto",
    "proto/v3lockpb.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=proto");
    tonic_prost_build::configure()
        .bytes(".")
        .build_server(false)
        .include_file("schemas.rs")
        .compile_fds(protox::compile(SCHEMAS, ["proto"])?)?;
    Ok(())
}
