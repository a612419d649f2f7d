//! [`Tls`] in a build without the feature `tls`: a type that has no values.

use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::time::SystemTime;

use tokio::net::TcpStream;

use super::{Accepted, Certificate, Credentials, Protocol, Refused, Socket, TlsError};

/// Loaded credentials. This build cannot load any.
#[derive(Clone, Debug)]
pub struct Tls(Infallible);

impl Tls {
    /// # Errors
    /// Always.
    pub fn load(_: Credentials) -> Result<Tls, TlsError> {
        Err(TlsError("this program was built without the feature `tls` of esker".into()))
    }

    pub fn replace(&self, _: Credentials) -> Result<(), TlsError> {
        match self.0 {}
    }

    #[doc(hidden)]
    pub fn check_node(&self, _: &str) -> Result<(), TlsError> {
        match self.0 {}
    }

    #[doc(hidden)]
    pub fn keep_revocations_in(&self, _: &Path) -> Result<(), TlsError> {
        match self.0 {}
    }

    #[doc(hidden)]
    pub fn certificate(&self) -> Certificate {
        match self.0 {}
    }

    pub fn valid_until(&self) -> SystemTime {
        match self.0 {}
    }

    pub fn is_reload_failing(&self) -> bool {
        match self.0 {}
    }

    pub(crate) fn record_metrics(&self) {
        match self.0 {}
    }

    pub(crate) async fn accept(&self, _: TcpStream) -> Result<Accepted, (Refused, TcpStream)> {
        match self.0 {}
    }

    pub(crate) async fn connect(
        &self,
        _: TcpStream,
        _: &str,
        _: Protocol,
    ) -> io::Result<Box<dyn Socket>> {
        match self.0 {}
    }
}
