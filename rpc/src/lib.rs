//! The wire layer: message types, services and sockets, with the authorization and admission of calls.
//!
//! | module | what flows in | what flows out |
//! |---|---|---|
//! | [`proto`] | the schemas in `proto/` | messages, clients and server traits |
//! | [`convert`] | messages | values of `esker-model`, or typed errors; and back |
//! | [`boundaries`] | regions as they are stored | regions whose boundaries every client can decode |
//! | [`procedures`] | the table of a store's procedures | a request and a reply type for all of them |
//! | [`service`] | | the trait by which a store serves requests |
//! | [`feed`] | the keys of a watch | their regions; the timing of a change feed's session |
//! | [`ownership`] | placement's table of keyspaces and fences | who owns a key |
//! | [`metered`] | a store's requests and replies | their rate, errors and latency |
//! | [`admission`] | the sizes of requests and responses | permits of a memory quota, or backpressure |
//! | [`auth`] | a certificate's names; calls | an identity; refusals and the audit log |
//! | [`limits`] | | the largest message, and the flow-control windows |
//! | [`page`] | the pairs of a scan or a batch get | whether they fill a page that is bounded in bytes |
//! | [`server`] | a listener and services | one port that speaks gRPC and HTTP; `Tikv` and `BatchCommands` over a store |
//! | [`transport`] | Raft messages and snapshots, from any thread | their delivery to another store, in order or not at all |
//! | [`address`] | `HOST:PORT` as it was typed | its canonical spelling, or what is wrong with it |
//! | [`channel`] | an address | a connection with the settings that all of them share |
//! | [`tls`] | certificates, keys and revocation lists | connections whose other side is verified |
//! | [`members`] | requests of one placement member to another | their responses |
//! | [`version`] | a node's release of Esker | the version of TiKV that clients see; the cluster version that a member supports |
//!
//! The crate promises that no client or store can make it hold more than the bounds that its
//! modules name, that every wait ends, and that work whose client has gone is dropped. It knows
//! nothing of consensus, storage or scheduling. Those layers use it, and it calls them through
//! traits.

pub mod address;
pub mod admission;
pub mod auth;
pub mod boundaries;
pub mod channel;
pub mod convert;
pub mod feed;
pub mod limits;
pub mod members;
pub mod metered;
pub mod ownership;
pub mod page;
pub mod procedures;
pub mod proto;
mod schema;
pub mod server;
pub mod service;
pub mod tls;
pub mod transport;
pub mod version;
