//! Compiles the schemas in `proto/` with a pure-Rust compiler, so that the machine needs no `protoc`.

use std::error::Error;

const SCHEMAS: &[&str] = &[
    "proto/bulkpb.proto",
    "proto/command.proto",
    "proto/deadlock.proto",
    "proto/eraftpb.proto",
    "proto/errorpb.proto",
    "proto/esker.proto",
    "proto/etcdserverpb.proto",
    "proto/feedpb.proto",
    "proto/functionpb.proto",
    "proto/health.proto",
    "proto/keyspacepb.proto",
    "proto/kvrpcpb.proto",
    "proto/meta_storagepb.proto",
    "proto/metapb.proto",
    "proto/mvccpb.proto",
    "proto/ownershippb.proto",
    "proto/pdpb.proto",
    "proto/tikvpb.proto",
    "proto/upgradepb.proto",
];

/// Fields that are large and rarely set, such as key errors with their locks. They are boxed,
/// because otherwise every message of every procedure would take their size.
const RARE: &[&str] = &[
    "exec_details",
    "exec_details_v2",
    "region_error",
    ".kvrpcpb.BatchGetResponse.error",
    ".kvrpcpb.BatchRollbackResponse.error",
    ".kvrpcpb.CheckSecondaryLocksResponse.error",
    ".kvrpcpb.CheckTxnStatusResponse.error",
    ".kvrpcpb.CheckTxnStatusResponse.lock_info",
    ".kvrpcpb.CleanupResponse.error",
    ".kvrpcpb.CommitResponse.error",
    ".kvrpcpb.GCResponse.error",
    ".kvrpcpb.GetResponse.error",
    ".kvrpcpb.KeyError.locked",
    ".kvrpcpb.KvPair.error",
    ".kvrpcpb.PrewriteRequest.reads",
    ".kvrpcpb.PrimaryMismatch.lock_info",
    ".kvrpcpb.ReadIndexResponse.locked",
    ".kvrpcpb.ResolveLockResponse.error",
    ".kvrpcpb.ScanLockResponse.error",
    ".kvrpcpb.ScanResponse.error",
    ".kvrpcpb.SplitRegionResponse.left",
    ".kvrpcpb.SplitRegionResponse.right",
    ".kvrpcpb.TxnHeartBeatResponse.error",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=proto");
    let schemas = protox::compile(SCHEMAS, ["proto"])?;
    let mut descriptors = schemas.clone();
    descriptors.file.iter_mut().for_each(|file| file.source_code_info = None);
    let path = std::path::Path::new(&std::env::var("OUT_DIR")?).join("descriptors.bin");
    std::fs::write(path, protox::prost::Message::encode_to_vec(&descriptors))?;
    let mut build = tonic_prost_build::configure();
    for field in RARE {
        build = build.boxed(field);
    }
    build
        // Keys and values are slices of the message that they came in, not copies.
        .bytes(".")
        // A method that a service does not implement returns UNIMPLEMENTED.
        .generate_default_stubs(true)
        .include_file("schemas.rs")
        .compile_fds(schemas)?;
    Ok(())
}
