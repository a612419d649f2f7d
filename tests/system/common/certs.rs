//! The fixture of clusters with TLS: a folder of certificates that `esker cert` makes, and clusters
//! and clients that use it.

use std::path::{Path, PathBuf};

use esker::{ClusterOptions, Credentials, PlacementClient, Tls};
use esker_rpc::channel::Dialer;
use serde_json::Value;
use tempfile::TempDir;

use super::cluster::{Cluster, Nodes};
use super::process::{Finished, MAX_WAIT, run};

/// The client that every folder has, with the role of the same name.
pub const ADMIN: &str = "admin";

/// A temporary folder with a CA, a node certificate for loopback, and the client [`ADMIN`].
pub struct Certs(TempDir);

impl Certs {
    pub async fn new() -> Self {
        let certs = Certs(tempfile::tempdir().expect("a temporary directory"));
        certs.run(&["create-ca"]).await;
        certs.run(&["create-node", "127.0.0.1", "localhost"]).await;
        certs.client(ADMIN, &["--role", "admin"]).await;
        certs
    }

    pub fn dir(&self) -> &Path {
        self.0.path()
    }

    /// The folder as an argument of a command.
    pub fn arg(&self) -> &str {
        self.dir().to_str().expect("the path is UTF-8")
    }

    /// Runs `esker cert WORDS` in the folder, which must succeed, and returns its JSON.
    pub async fn run(&self, words: &[&str]) -> Value {
        let finished = self.try_run(&[words, &["--json"]].concat()).await;
        assert!(finished.status.success(), "{words:?}: {finished:?}");
        serde_json::from_str(&finished.output).expect("it is JSON")
    }

    /// Runs `esker cert WORDS` in the folder.
    pub async fn try_run(&self, words: &[&str]) -> Finished {
        run(&[&["cert", "--certs-dir", self.arg()], words].concat()).await
    }

    /// Issues a client's certificate. `flags` are those of `esker cert create-client`.
    pub async fn client(&self, name: &str, flags: &[&str]) {
        self.run(&[&["create-client", name], flags].concat()).await;
    }

    /// The files of the CA, the certificate and the key of a client, or of `node`.
    pub fn files(&self, name: &str) -> [PathBuf; 3] {
        let stem = stem(name);
        ["ca.crt", &format!("{stem}.crt"), &format!("{stem}.key")].map(|it| self.dir().join(it))
    }

    /// The identity of a client, or of `node`.
    pub fn tls(&self, name: &str) -> Tls {
        Tls::load(Credentials::in_dir(self.dir(), &stem(name))).expect("the certificate was issued")
    }

    pub fn dialer(&self, name: &str) -> Dialer {
        Dialer::with_tls(self.tls(name))
    }

    /// Waits until placement responds to this client.
    pub async fn placement(&self, name: &str, members: &[String]) -> PlacementClient {
        PlacementClient::connect_with_dialer(self.dialer(name), members.to_vec(), None, MAX_WAIT)
            .await
            .expect("a cluster that runs responds")
    }

    /// Runs a command as this client.
    pub async fn command(&self, name: &str, placement: &str, words: &[&str]) -> Finished {
        let flags = ["--certs-dir", self.arg(), "--user", name, "--placement", placement];
        run(&[&flags[..], words].concat()).await
    }

    /// Starts a cluster in this process.
    pub async fn embedded(&self, stores: u32) -> esker::Cluster {
        let options = ClusterOptions { stores, ..ClusterOptions::default() };
        let started = esker::Cluster::start_with(options, |_, node| node.certs_dir(self.dir()));
        started.await.expect("the cluster starts")
    }

    /// Starts `count` processes, of which the first is the placement member. The cluster's operator
    /// and commands are [`ADMIN`].
    pub async fn processes(&self, count: usize) -> Cluster {
        Cluster::of(Nodes::new(count, 1).with_certs(self)).await
    }
}

fn stem(name: &str) -> String {
    if name == "node" { name.to_owned() } else { format!("client.{name}") }
}
