//! Compiles the Rust snippets of the README and the manual as documentation tests.
//!
//! rustdoc takes a code block without a language for Rust, so every block on these pages names one.

#[doc = include_str!("../README.md")]
struct Readme;

#[doc = include_str!("../docs/embedding.md")]
struct Embedding;

#[doc = include_str!("../docs/retries.md")]
struct Retries;

#[doc = include_str!("../docs/layer-testing.md")]
struct LayerTesting;

#[doc = include_str!("../docs/transactions.md")]
struct Transactions;

#[doc = include_str!("../docs/writes.md")]
struct Writes;

#[doc = include_str!("../docs/reads.md")]
struct Reads;

#[doc = include_str!("../docs/keys.md")]
struct Keys;

#[doc = include_str!("../docs/watch.md")]
struct Watch;

#[cfg(feature = "etcd")]
#[doc = include_str!("../docs/etcd.md")]
struct Etcd;

#[cfg(feature = "backup")]
#[doc = include_str!("../docs/operations/backup.md")]
struct Backup;

#[doc = include_str!("../docs/operations/security.md")]
struct Security;
