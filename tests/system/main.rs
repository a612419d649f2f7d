//! System tests: whole nodes and clusters, embedded or as processes of their own.

mod common;

mod bad_input;
mod cli;
mod connection_limits;
mod consistency_check;
mod data_loss;
mod embedding;
mod fault_isolation;
mod full_disk;
mod gc_space;
mod histories;
mod http;
mod idle;
mod large_region;
mod memory;
mod packaging;
mod placement;
mod processes;
mod recover;
mod replicas;
mod rpc_fuzz;
mod scale_out;
mod stores;
mod tikv_client;
mod tikv_txn;
mod txn;
