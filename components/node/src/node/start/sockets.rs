//! Binds a node's sockets, and checks its addresses and certificates, before anything is made on disk.

use esker_rpc::channel::Dialer;
use tokio::net::TcpListener;

use crate::Error;
use crate::node::probes::ProbePort;
use crate::node::{Address, NodeBuilder, address};

/// The sockets of a node, bound but not yet served.
pub(super) struct Sockets {
    pub listener: TcpListener,
    pub probes: Option<ProbePort>,
    /// The address at which others reach the node.
    pub address: String,
    pub dialer: Dialer,
    /// Whether another process may have known the address before the node started.
    pub is_findable: bool,
}

impl Sockets {
    /// Binds the sockets, and rewrites the builder's addresses in their canonical spelling.
    pub async fn bind(builder: &mut NodeBuilder, was_member: bool) -> Result<Sockets, Error> {
        let addresses = address::check(
            &builder.listen,
            builder.advertise.as_deref(),
            &builder.join,
            was_member,
        )?;
        builder.listen = addresses.listen.to_string();
        builder.join = addresses.join.iter().map(Address::to_string).collect();
        // If the caller gave a socket, or the system chooses the port, no other node can know the
        // address.
        let is_findable = builder.listener.lock().is_none() && addresses.listen.port() != 0;
        let listener = builder.bind().await?;
        let bound = builder.bound(&listener)?;
        addresses.recognise(bound, builder.roles.map(|roles| roles.placement)).await?;
        let address = addresses.own(bound).to_string();
        builder.load_certificates()?;
        let dialer =
            builder.secure(&address, bound)?.with_faults(builder.local_transport.faults.clone());
        let probes = match builder.settings.probe_listen.clone() {
            Some(listen) => Some(ProbePort::bind(&listen, &address, builder).await?),
            None => None,
        };

        Ok(Sockets { listener, probes, address, dialer, is_findable })
    }
}
