//! System tests: whole nodes and clusters, embedded or as processes of their own.
//!
//! All tests share this binary, and nextest runs several at a time. A test that asserts a
//! latency calls [`common::undisturbed`] or [`common::alone`], and is listed in
//! `.config/nextest.toml`. A test that measures or changes its process runs in
//! [`common::in_own_process`].

mod common;

mod access;
mod backup;
mod bad_input;
mod bulk;
mod certs;
mod cli;
mod connection_limits;
mod consistency_check;
mod data_loss;
mod documented;
mod embedding;
mod etcd;
mod examples;
mod expiry;
mod fault_isolation;
mod formats;
mod full_disk;
mod functions;
mod gc_space;
mod habits;
mod histories;
mod http;
mod idle;
mod import_export;
mod interface;
mod java_client;
mod large_region;
mod logs;
mod manual;
mod memory;
mod monitoring;
mod ownership;
mod packaging;
mod placement;
mod processes;
mod reads;
mod recover;
mod replicas;
mod rpc_fuzz;
mod scale_out;
mod status;
mod stores;
mod tidy;
mod tikv_client;
mod tikv_txn;
mod tls;
mod txn;
mod upgrade;
mod watch;

/// The allocator of `esker`, with its settings, so that an embedded node takes the same memory.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

#[unsafe(export_name = "malloc_conf")]
#[allow(non_upper_case_globals, reason = "the allocator looks for this name")]
pub static malloc_conf: Option<&u8> = Some(
    &b"background_thread:true,dirty_decay_ms:1000,muzzy_decay_ms:0,oversize_threshold:1048576\0"[0],
);
