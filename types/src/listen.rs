//! Listeners that a whole cluster dials at the same moment, as after a restart.

use std::io;
use std::os::fd::AsFd;

/// Lets as many connections wait as the kernel allows (`net.core.somaxconn`, 4,096 unless changed). std and tokio ask for 128, and
/// the kernel ignores those beyond: their TCP tries again after a second, then after two more.
pub fn for_many<L: AsFd>(listener: L) -> io::Result<L> {
    rustix::net::listen(&listener, i32::MAX)?;
    Ok(listener)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::time::Duration;

    #[test]
    fn hundreds_are_connected_before_the_server_takes_one() {
        let listener = TcpListener::bind("127.0.0.1:0").and_then(super::for_many).unwrap();
        let address = listener.local_addr().unwrap();
        let _connected: Vec<TcpStream> =
            (0..300).map(|_| TcpStream::connect_timeout(&address, Duration::from_secs(5)).unwrap()).collect();
    }
}
