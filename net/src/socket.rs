//! What every TCP connection is set to.

use crate::fabric::Class;
use socket2::{SockAddr, SockRef};
use std::io;
use std::net::{IpAddr, SocketAddr};

/// Small messages leave at once, and packets are marked.
pub(crate) fn configure(socket: &SockRef<'_>, class: Class) -> io::Result<()> {
    let address = |end: SockAddr| end.as_socket().as_ref().map(SocketAddr::ip);
    socket.set_tcp_nodelay(true)?;
    let (near, far) = (address(socket.local_addr()?), address(socket.peer_addr()?));
    match (near, u32::from(class.traffic_class)) {
        (None, _) | (_, 0) => {}
        (Some(IpAddr::V4(_)), class) => socket.set_tos_v4(class)?,
        (Some(IpAddr::V6(_)), class) => socket.set_tclass_v6(class)?,
    }
    if far.is_some_and(|far| far.is_loopback()) || far == near {
        // Nothing is congested within a machine, and an algorithm that paces (BBR) costs up to a quarter of
        // the speed there. Reno is in every kernel, and everybody may choose it.
        let _ = socket.set_tcp_congestion(b"reno");
    }
    Ok(())
}
