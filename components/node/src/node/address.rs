//! Validates a node's `--listen`, `--advertise` and `--join` together.
//!
//! [`check`] refuses addresses that no other node could use. [`Addresses::recognise`] resolves the
//! names, and refuses a list that has one node in two spellings, because a node knows that it is a
//! placement member by finding its own address in the list. Both run before anything is made on disk.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use esker_model::limits::MAX_PEERS;
use esker_rpc::address::{Address, AddressError, Host};
use futures_util::future::join_all;

/// The recommended numbers of placement members. An even number tolerates no more failures than the
/// odd number below it, and more than five only make every write wait for more disks.
pub const PLACEMENT_MEMBERS: [usize; 3] = [1, 3, 5];

/// How long the look-up of a name may take before a node starts without its result.
const LOOK_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a node cannot start with its addresses. `--listen`, `--advertise` and `--join` stand for the
/// methods of [`NodeBuilder`](crate::NodeBuilder) with these names.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddressesError {
    /// A text is not an address.
    #[error("{option}: {source}")]
    Malformed { option: &'static str, source: AddressError },
    /// The node listens on every address of its machine, and was not told which one to advertise.
    #[error(
        "--listen {listen} means every address of this machine, and advertises none of them: \
         add --advertise HOST:PORT, by which nodes and clients reach this node"
    )]
    Everywhere { listen: Address },
    /// An address stands for all machines or for a group of them, so nothing can connect to it.
    #[error(
        "{option} {address} is not the address of one machine, so nobody can connect to it: \
         name a host, or one of its own addresses"
    )]
    Nowhere { option: &'static str, address: Address },
    /// There are more placement members than a Raft group can have.
    #[error(
        "--join lists {count} placement members, and a group has at most {MAX_PEERS}: list 1, 3 or 5"
    )]
    Count { count: usize },
    /// Two names in the list resolve to the same address, and so to the same member.
    #[error(
        "--join lists {first} and {second}, which are the same address: list each placement \
         member once"
    )]
    Same { first: Address, second: Address },
    /// The list has this node under a different name than its own, so the node would wait for
    /// itself.
    #[error(
        "{listed} in --join is this node itself, whose {option} is {own}: write the same spelling \
         in both, on every node"
    )]
    OtherSpelling { listed: Address, option: &'static str, own: Address },
    /// The node is in the list, and its [`Roles`](super::Roles) leave placement out.
    #[error(
        "--join lists this node, {address}, as a placement member, but --roles leaves placement \
         out: correct one of the two"
    )]
    NotItsRole { address: Address },
}

/// Whether the address can be that of one machine, as opposed to a group of machines.
fn is_unicast(address: &Address) -> bool {
    match address.host() {
        Host::Name(_) => true,
        Host::Ip(ip) => {
            !ip.is_unspecified() && !ip.is_multicast() && *ip != IpAddr::V4(Ipv4Addr::BROADCAST)
        }
    }
}

/// The socket addresses that an address resolves to. It is empty if the lookup fails.
async fn look_up(address: &Address) -> Vec<SocketAddr> {
    let lookup = tokio::net::lookup_host(address.to_string());
    match tokio::time::timeout(LOOK_UP_TIMEOUT, lookup).await {
        Ok(Ok(sockets)) => sockets.collect(),
        // Connecting to the address will fail later, and report the reason.
        Ok(Err(_)) | Err(_) => Vec::new(),
    }
}

/// The addresses of a node, each well-formed and fit for its purpose.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Addresses {
    pub(super) listen: Address,
    advertise: Option<Address>,
    pub(super) join: Vec<Address>,
}

/// Checks everything that needs no name lookup.
pub(super) fn check(
    listen: &str,
    advertise: Option<&str>,
    join: &[String],
    was_member: bool,
) -> Result<Addresses, AddressesError> {
    let malformed = |option| move |source| AddressesError::Malformed { option, source };
    let parse = |option, text: &str| {
        let address = text.parse::<Address>().map_err(malformed(option))?;
        if is_unicast(&address) {
            Ok(address)
        } else {
            Err(AddressesError::Nowhere { option, address })
        }
    };
    let listen = Address::to_listen_on(listen).map_err(malformed("--listen"))?;
    let advertise = advertise.map(|text| parse("--advertise", text)).transpose()?;
    // Earlier releases could bootstrap the members of one machine at 0.0.0.0. Their directories record
    // that address, so a node that `was_member` must still start with it.
    let is_recorded = was_member
        && listen.is_unspecified()
        && join.iter().any(|text| text.parse::<Address>().is_ok_and(|listed| listed == listen));
    if listen.is_unspecified() && advertise.is_none() && !is_recorded {
        return Err(AddressesError::Everywhere { listen });
    }
    if !listen.is_unspecified() && !is_unicast(&listen) {
        return Err(AddressesError::Nowhere { option: "--listen", address: listen });
    }
    let mut members: Vec<Address> = Vec::new();
    for text in join {
        let address = match parse("--join", text) {
            Err(AddressesError::Nowhere { address, .. })
                if is_recorded && address.is_unspecified() =>
            {
                address
            }
            parsed => parsed?,
        };
        if members.contains(&address) {
            tracing::warn!("--join lists {address} twice: it counts once");
        } else {
            members.push(address);
        }
    }
    let count = members.len();
    if count > MAX_PEERS {
        return Err(AddressesError::Count { count });
    }
    if members.contains(advertise.as_ref().unwrap_or(&listen))
        && !PLACEMENT_MEMBERS.contains(&count)
    {
        tracing::warn!(
            "--join lists {count} placement members, which tolerate the loss of {}: 1, 3 or 5 are \
             recommended",
            (count - 1) / 2
        );
    }
    Ok(Addresses { listen, advertise, join: members })
}

impl Addresses {
    /// The address by which others reach the node that listens at `bound`.
    pub(super) fn own(&self, bound: SocketAddr) -> Address {
        self.advertise.clone().unwrap_or_else(|| self.listen.with_port(bound.port()))
    }

    /// Refuses a list that has this node under a different name than its own, or one member under
    /// two names. The node would wait for itself, or the member would count twice.
    pub(super) async fn recognise(
        &self,
        bound: SocketAddr,
        runs_placement: Option<bool>,
    ) -> Result<(), AddressesError> {
        let own = self.own(bound);
        if runs_placement == Some(false) && self.join.contains(&own) {
            return Err(AddressesError::NotItsRole { address: own });
        }
        let option = if self.advertise.is_some() { "--advertise" } else { "--listen" };
        let own_sockets = look_up(&own).await;
        let looked_up = join_all(self.join.iter().map(look_up)).await;
        for (number, (listed, sockets)) in self.join.iter().zip(&looked_up).enumerate() {
            let is_here = sockets.iter().any(|socket| is_bound_by(*socket, bound));
            if *listed != own && (is_here || share_one(sockets, &own_sockets)) {
                return Err(AddressesError::OtherSpelling { listed: listed.clone(), option, own });
            }
            let earlier = looked_up[..number].iter().position(|other| share_one(sockets, other));
            // Duplicates matter only to a member. Any other node just connects to the listed
            // addresses.
            if let Some(earlier) = earlier.filter(|_| self.join.contains(&own)) {
                let (first, second) = (self.join[earlier].clone(), listed.clone());
                return Err(AddressesError::Same { first, second });
            }
        }
        Ok(())
    }
}

fn share_one(these: &[SocketAddr], those: &[SocketAddr]) -> bool {
    these.iter().any(|this| those.iter().any(|that| are_one(*this, *that)))
}

/// Whether two socket addresses reach the same node. 127.0.0.1 and `[::1]` with the same port count
/// as the same, because `localhost` means either, and no operator runs two nodes that differ only
/// in that.
fn are_one(this: SocketAddr, that: SocketAddr) -> bool {
    // A connection to 0.0.0.0 or `[::]` goes to loopback.
    let reached = |socket: SocketAddr| match socket.ip().to_canonical() {
        ip if ip.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
        ip => ip,
    };
    let (a, b) = (reached(this), reached(that));
    let both_loopback = a.is_loopback() && b.is_loopback() && a.is_ipv4() != b.is_ipv4();
    this.port() == that.port() && (a == b || both_loopback)
}

/// Whether a connection to `socket` reaches the listener that is bound to `bound`.
fn is_bound_by(socket: SocketAddr, bound: SocketAddr) -> bool {
    // Only an address of this machine can be bound.
    let is_local = || UdpSocket::bind((socket.ip(), 0)).is_ok();
    are_one(socket, bound)
        || socket.port() == bound.port() && bound.ip().is_unspecified() && is_local()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> Address {
        text.parse().expect("an address")
    }

    fn checked(
        listen: &str,
        advertise: Option<&str>,
        join: &[&str],
    ) -> Result<Addresses, AddressesError> {
        let join: Vec<String> = join.iter().map(ToString::to_string).collect();
        check(listen, advertise, &join, false)
    }

    #[test]
    fn an_address_that_no_other_machine_can_use_is_not_advertised() {
        for listen in ["0.0.0.0:1", "[::]:1", "[::ffff:0.0.0.0]:1", "[0:0::0]:1"] {
            let refused = checked(listen, None, &["a:1"]);
            assert!(matches!(refused, Err(AddressesError::Everywhere { .. })), "{refused:?}");
            let accepted = checked(listen, Some("a:9"), &["a:9"]).expect("a:9 is advertised");
            let bound = "0.0.0.0:1".parse().expect("a socket");
            assert_eq!(accepted.own(bound), address("a:9"));
            let refused = checked("b:1", Some(listen), &["a:1"]);
            assert!(matches!(refused, Err(AddressesError::Nowhere { .. })), "{refused:?}");
            for on_this_machine in [listen, "127.0.0.1:2", "localhost:2"] {
                let refused = checked(listen, None, &[on_this_machine]);
                assert!(matches!(refused, Err(AddressesError::Everywhere { .. })), "{refused:?}");
            }
            assert!(
                check(listen, None, &[listen.to_owned()], true).is_ok(),
                "its directory has it"
            );
            assert!(check(listen, None, &["a:1".to_owned()], true).is_err());
            let refused = checked("a:1", None, &[listen]);
            assert!(matches!(refused, Err(AddressesError::Nowhere { .. })), "{refused:?}");
        }
        for nobody in ["224.0.0.1:1", "255.255.255.255:1", "[ff02::1]:1"] {
            for (listen, advertise, join) in
                [(nobody, None, "a:1"), ("a:1", Some(nobody), "a:1"), ("a:1", None, nobody)]
            {
                let refused = checked(listen, advertise, &[join]);
                assert!(matches!(refused, Err(AddressesError::Nowhere { .. })), "{refused:?}");
            }
        }
        for (option, refused) in [
            ("--advertise", checked("a:1", Some("a:0"), &[])),
            ("--join", checked("a:1", None, &["a:0"])),
            ("--join", checked("a:1", None, &[""])),
            ("--listen", checked("a", None, &[])),
        ] {
            match refused {
                Err(AddressesError::Malformed { option: named, .. }) => assert_eq!(named, option),
                other => panic!("{option}: {other:?}"),
            }
        }
    }

    #[test]
    fn a_group_has_any_number_of_members_and_each_counts_once() {
        let all: Vec<String> = (0..=MAX_PEERS).map(|number| format!("a{number}:1")).collect();
        for count in 1..=MAX_PEERS {
            assert_eq!(
                check("a0:1", None, &all[..count], false).expect("a group").join.len(),
                count
            );
        }
        assert_eq!(
            check("a0:1", None, &all, false),
            Err(AddressesError::Count { count: MAX_PEERS + 1 })
        );
        for again in ["a:1", "A:1", "a.:1", " a:1"] {
            let join = checked("a:1", None, &["a:1", "b:1", again]).expect("a group").join;
            assert_eq!(join, [address("a:1"), address("b:1")]);
        }
    }

    async fn recognised(
        listen: &str,
        bound: &str,
        advertise: Option<&str>,
        join: &[&str],
    ) -> Result<(), AddressesError> {
        let addresses = checked(listen, advertise, join).expect("well-formed");
        addresses.recognise(bound.parse().expect("a socket"), None).await
    }

    #[tokio::test]
    async fn the_error_for_another_spelling_of_this_node_names_both() {
        for (listen, bound, advertise, listed) in [
            ("localhost:7", "127.0.0.1:7", None, "127.0.0.1:7"),
            ("localhost:7", "[::1]:7", None, "127.0.0.1:7"),
            ("127.0.0.1:7", "127.0.0.1:7", None, "localhost:7"),
            ("127.0.0.1:7", "127.0.0.1:7", None, "[::1]:7"),
            ("[::1]:7", "[::1]:7", None, "127.0.0.1:7"),
            ("0.0.0.0:7", "0.0.0.0:7", Some("127.0.0.1:9"), "127.0.0.1:7"),
            ("0.0.0.0:7", "0.0.0.0:7", Some("127.0.0.1:9"), "localhost:9"),
            ("[::]:7", "[::]:7", Some("db.invalid:7"), "127.0.0.1:7"),
        ] {
            let refused = recognised(listen, bound, advertise, &[listed]).await;
            let refused = refused.expect_err("it is listed under another spelling").to_string();
            let own = advertise.unwrap_or(listen);
            assert!(refused.contains(listed) && refused.contains(own), "{refused}");
        }
    }

    #[tokio::test]
    async fn distinct_nodes_are_not_confused() {
        let sound = [
            ("127.0.0.1:7", "127.0.0.1:7", None, &["127.0.0.1:7"][..]),
            ("127.0.0.1:7", "127.0.0.1:7", None, &["127.0.0.1:8"]),
            ("127.0.0.1:7", "127.0.0.1:7", None, &["127.0.0.2:7"]),
            ("localhost:7", "127.0.0.1:7", None, &["localhost:7"]),
            ("0.0.0.0:7", "0.0.0.0:7", Some("127.0.0.1:9"), &["127.0.0.1:9"]),
            ("0.0.0.0:7", "0.0.0.0:7", Some("localhost:7"), &["192.0.2.1:7"]),
            // A name that cannot be looked up yet may belong to any node.
            ("a.invalid:7", "127.0.0.1:7", None, &["a.invalid:7", "b.invalid:7", "c.invalid:7"]),
        ];
        for (listen, bound, advertise, join) in sound {
            assert_eq!(recognised(listen, bound, advertise, join).await, Ok(()), "{join:?}");
        }
    }

    #[tokio::test]
    async fn two_spellings_of_one_member_are_not_two_members() {
        for again in ["127.0.0.1:8", "[::1]:8"] {
            let join = ["localhost:8", "127.0.0.1:9", again];
            assert_eq!(recognised("127.0.0.1:7", "127.0.0.1:7", None, &join).await, Ok(()));
            let refused = recognised("127.0.0.1:9", "127.0.0.1:9", None, &join).await;
            assert!(matches!(refused, Err(AddressesError::Same { .. })), "{refused:?}");
        }
    }

    #[tokio::test]
    async fn a_listed_node_takes_the_role_that_the_list_gives_it() {
        let addresses = checked("127.0.0.1:7", None, &["127.0.0.1:7"]).expect("well-formed");
        let bound = "127.0.0.1:7".parse().expect("a socket");
        let refused = addresses.recognise(bound, Some(false)).await;
        assert!(matches!(refused, Err(AddressesError::NotItsRole { .. })), "{refused:?}");
        assert_eq!(addresses.recognise(bound, Some(true)).await, Ok(()));
    }
}
