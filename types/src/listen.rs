//! Listeners to which a whole cluster connects at once, for example after a restart.

use std::io;
use std::os::fd::AsFd;

/// Raises the listen backlog to the kernel's limit (`net.core.somaxconn`, 4,096 by default). std and tokio
/// request 128. The kernel drops connections beyond the backlog, and TCP retries them after one second and
/// again after two more.
pub fn with_max_backlog<L: AsFd>(listener: L) -> io::Result<L> {
    rustix::net::listen(&listener, i32::MAX)?;
    Ok(listener)
}

/// The next step after a failure to listen, to follow the error in a message.
pub fn advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrInUse => "is another server running there?",
        io::ErrorKind::AddrNotAvailable => "this machine does not have that address",
        _ => "check `listen` in the configuration",
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::time::Duration;

    #[test]
    fn hundreds_connect_before_the_first_accept() {
        let listener = TcpListener::bind("127.0.0.1:0").and_then(super::with_max_backlog).unwrap();
        let address = listener.local_addr().unwrap();
        let _connected: Vec<TcpStream> =
            (0..300).map(|_| TcpStream::connect_timeout(&address, Duration::from_secs(5)).unwrap()).collect();
    }
}
