//! The messages and clients that are generated from the schemas in `proto/`.

#![allow(missing_docs, clippy::all)]

include!(concat!(env!("OUT_DIR"), "/schemas.rs"));
