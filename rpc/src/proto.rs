//! The generated wire types, one module for each package of the schemas.
//!
//! Everything else in this crate is written by hand. The comments in the schemas in `proto/`
//! describe the messages.

#![allow(missing_docs, clippy::all)]

/// A message with these fields set and the others at their defaults. It takes the place of a struct
/// literal for the messages that are `#[non_exhaustive]`.
#[macro_export]
macro_rules! message {
    ($type:path { $($field:ident: $value:expr),* $(,)? }) => {{
        let mut message = <$type>::default();
        $(message.$field = $value;)*
        message
    }};
}

include!(concat!(env!("OUT_DIR"), "/schemas.rs"));
