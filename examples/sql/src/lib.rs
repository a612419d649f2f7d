//! A distributed SQL database: GlueSQL parses, plans and executes, and embedded Esker stores.
//!
//! Esker's transactions are serializable, so unique columns, foreign keys and indexes stay right
//! when several processes write at once, and when a schema changes under them. No code here takes
//! a lock.
//!
//! | key | value |
//! |---|---|
//! | `("schema", table)` | the table's columns and indexes |
//! | `("row", table, primary key)` | a `Record` |
//! | `("index", table, index, indexed value, primary key)` | the row's key |

mod index;
mod session;
mod storage;
mod table;

pub use session::Session;
pub use storage::Storage;
