//! Deprecated items of earlier releases. Each names its successor, and runs the same code.

#![allow(deprecated)]

pub(crate) mod node;
pub(crate) mod playground;
