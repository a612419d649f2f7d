//! Loopback addresses that concurrent tests cannot take from each other.

use std::collections::VecDeque;
use std::net::Ipv4Addr;

use parking_lot::Mutex;
use tokio::net::TcpSocket;

/// How many of the latest addresses stay reserved. Each takes a file descriptor.
const MAX_RESERVED_ADDRESSES: usize = 256;

/// A loopback address that no process listens on.
///
/// On Linux the port stays bound here without listening. The kernel then assigns it to no other
/// test, even while its node is down, and still lets a node bind it with `SO_REUSEADDR`.
pub fn free_address() -> String {
    static RESERVED: Mutex<VecDeque<TcpSocket>> = Mutex::new(VecDeque::new());
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).expect("the option exists");
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).expect("loopback has a free port");
    let address = socket.local_addr().expect("it is bound").to_string();
    if cfg!(target_os = "linux") {
        let mut reserved = RESERVED.lock();
        if reserved.len() == MAX_RESERVED_ADDRESSES {
            reserved.pop_front();
        }
        reserved.push_back(socket);
    }
    address
}
