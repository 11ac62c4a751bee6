//! A TCP connection without a runtime, which is encrypted if its handshake has decided so.
//!
//! The socket may be blocking or not. As on a plain socket, a write reports only bytes that the kernel has taken, so
//! they arrive even if the process then exits. After `WouldBlock`, the next write must start with the same bytes.

use crate::fabric::NetOptions;
use crate::handshake::{self, Advance, Agreed, Initiator, Purpose, Responder, Terms};
use firefly_types::{ClusterId, ClusterSecret};
use rustix::net::{RecvFlags, SendFlags, recvmsg, sendmsg};
use rustls::{ClientConnection, Connection, ServerConnection};
use std::io::{self, BufReader, ErrorKind, IoSlice, IoSliceMut, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

/// The ciphertext that one system call moves. By itself, rustls reads 4 KiB at a time.
pub(crate) const TLS_BUFFER_BYTES: usize = 128 << 10;

/// An authenticated connection between two processes of a job.
pub struct Stream {
    /// Its buffer holds only ciphertext.
    socket: BufReader<TcpStream>,
    tls: Option<Box<Connection>>,
    /// Bytes of the current write that are encrypted, but not yet with the kernel.
    unsent_bytes: usize,
}

impl Stream {
    /// Proves `secret` in both directions on a blocking socket, and encrypts the connection if `options` say so.
    ///
    /// # Errors
    /// The peer has another secret, or the socket fails or times out.
    pub fn connect(socket: TcpStream, secret: &ClusterSecret, options: &NetOptions) -> io::Result<Stream> {
        let terms = Terms { encrypts: options.encrypts(&socket), ..terms(secret) };
        let (mut machine, hello) = Initiator::start(terms, "", [0; 32], handshake::nonce());
        let mut stream = Stream::plain(socket);
        stream.write_all(&hello)?;
        let agreed = stream.shake_hands(&mut machine, Initiator::wants, Initiator::feed)?;
        stream.start_client(&agreed)?;
        stream.with_finished_tls_handshake()
    }

    /// The other side of [`Stream::connect`].
    ///
    /// # Errors
    /// The same.
    pub fn accept(socket: TcpStream, secret: &ClusterSecret) -> io::Result<Stream> {
        let mut machine = Responder::new(terms(secret), handshake::nonce());
        let mut stream = Stream::plain(socket);
        let agreed = stream.shake_hands(&mut machine, Responder::wants, Responder::feed)?;
        stream.start_server(&agreed)?;
        stream.with_finished_tls_handshake()
    }

    /// The socket, for its options. Its bytes belong to the stream.
    pub fn socket(&self) -> &TcpStream {
        self.socket.get_ref()
    }

    pub(crate) fn plain(socket: TcpStream) -> Stream {
        Stream { socket: BufReader::with_capacity(0, socket), tls: None, unsent_bytes: 0 }
    }

    /// The socket of a stream that carries nothing more.
    pub(crate) fn into_socket(self) -> TcpStream {
        self.socket.into_inner()
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.tls.is_some()
    }

    /// Continues as the TLS client, if that was agreed.
    pub(crate) fn start_client(&mut self, agreed: &Agreed) -> io::Result<()> {
        let Some(key) = &agreed.tls_key else { return Ok(()) };
        let client = ClientConnection::new(Arc::new(firefly_tls::member(key)), firefly_tls::name());
        self.start_tls(client.map_err(io::Error::other)?.into())
    }

    /// Continues as the TLS server, if that was agreed.
    pub(crate) fn start_server(&mut self, agreed: &Agreed) -> io::Result<()> {
        let Some(key) = &agreed.tls_key else { return Ok(()) };
        let server = ServerConnection::new(Arc::new(firefly_tls::of_members(key)));
        self.start_tls(server.map_err(io::Error::other)?.into())
    }

    fn start_tls(&mut self, mut tls: Connection) -> io::Result<()> {
        tls.set_buffer_limit(Some(TLS_BUFFER_BYTES));
        self.socket = BufReader::with_capacity(TLS_BUFFER_BYTES, self.socket().try_clone()?);
        self.tls = Some(Box::new(tls));
        Ok(())
    }

    fn shake_hands<M>(
        &mut self,
        machine: &mut M,
        wants: fn(&M) -> usize,
        feed: fn(&mut M, &[u8]) -> Advance,
    ) -> io::Result<Agreed> {
        loop {
            let mut message = vec![0; wants(machine)];
            self.read_exact(&mut message)?;
            let Advance { send, done } = feed(machine, &message);
            self.write_all(&send)?;
            if let Some(result) = done {
                return result.map_err(|error| io::Error::new(ErrorKind::InvalidData, error));
            }
        }
    }

    fn with_finished_tls_handshake(mut self) -> io::Result<Stream> {
        while let Some(tls) = &mut self.tls {
            send_ciphertext(tls, self.socket.get_ref())?;
            if !tls.is_handshaking() {
                break;
            }
            if tls.read_tls(&mut self.socket)? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            tls.process_new_packets().map_err(invalid_data)?;
        }
        Ok(self)
    }
}

fn terms(secret: &ClusterSecret) -> Terms {
    Terms::new(ClusterId(0), secret, Purpose::Stream)
}

fn invalid_data(error: rustls::Error) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, error)
}

/// A socket whose writes raise no SIGPIPE, which would kill a program that is not written in Rust.
struct WithoutSignal<'a>(&'a TcpStream);

impl Write for WithoutSignal<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        Ok(sendmsg(self.0, pieces, &mut Default::default(), SendFlags::NOSIGNAL)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn send_ciphertext(tls: &mut Connection, socket: &TcpStream) -> io::Result<()> {
    while tls.wants_write() {
        tls.write_tls(&mut WithoutSignal(socket))?;
    }
    Ok(())
}

impl Read for Stream {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else { return self.socket.get_mut().read(into) };
        loop {
            match tls.reader().read(into) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                // A process that dies sends no closing alert. Each message has a length, which reveals a truncation.
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(0),
                result => return result,
            }
            if self.unsent_bytes == 0 {
                // These are messages of TLS itself. The next write meets the same error, if there is one.
                let _ = send_ciphertext(tls, self.socket.get_ref());
            }
            tls.read_tls(&mut self.socket)?;
            tls.process_new_packets().map_err(invalid_data)?;
        }
    }

    /// On a non-blocking socket, a short result means that nothing more can be read until the socket is readable.
    fn read_vectored(&mut self, pieces: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        if !self.is_encrypted() {
            return Ok(recvmsg(self.socket(), pieces, &mut Default::default(), RecvFlags::empty())?.bytes);
        }
        let mut total = 0;
        for piece in pieces {
            let mut filled = 0;
            while filled < piece.len() {
                match self.read(&mut piece[filled..]) {
                    Ok(0) => return Ok(total),
                    Ok(bytes) => (filled, total) = (filled + bytes, total + bytes),
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    // A failed socket stays readable, so the next call reports its end.
                    Err(error) if total > 0 && error.kind() != ErrorKind::InvalidData => return Ok(total),
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(total)
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        let socket = self.socket.get_ref();
        let Some(tls) = &mut self.tls else { return WithoutSignal(socket).write_vectored(pieces) };
        if self.unsent_bytes == 0 {
            self.unsent_bytes = tls.writer().write_vectored(pieces)?;
        }
        send_ciphertext(tls, socket)?;
        Ok(std::mem::take(&mut self.unsent_bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    fn secret(byte: u8) -> ClusterSecret {
        ClusterSecret::from_bytes([byte; 32])
    }

    fn connect(tls: bool, server_secret: u8) -> (io::Result<Stream>, io::Result<Stream>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let far = std::thread::spawn(move || Stream::accept(listener.accept()?.0, &secret(server_secret)));
        (Stream::connect(near, &secret(1), &NetOptions { tls, ..NetOptions::default() }), far.join().unwrap())
    }

    #[test]
    fn only_a_plain_stream_shows_its_bytes_on_the_socket() {
        for tls in [false, true] {
            let (near, far) = connect(tls, 1);
            let (mut near, mut far) = (near.unwrap(), far.unwrap());
            near.write_all(b"the marker").unwrap();
            let mut seen = [0; 100];
            let length = far.socket().peek(&mut seen).unwrap();
            assert_eq!(seen[..length].windows(6).any(|window| window == b"marker"), !tls);
            drop(near);
            let mut text = String::new();
            far.read_to_string(&mut text).unwrap();
            assert_eq!(text, "the marker");
        }
    }

    #[test]
    fn another_secret_is_refused_on_both_sides() {
        let (near, far) = connect(true, 2);
        for error in [near.err().unwrap(), far.err().unwrap()] {
            assert!(error.to_string().contains("different cluster secret"), "{error}");
        }
    }

    #[test]
    fn injected_bytes_end_an_encrypted_stream() {
        let (near, far) = connect(true, 1);
        let record = [&[0x17, 3, 3, 0, 40][..], &[7; 40]].concat();
        near.as_ref().unwrap().socket().write_all(&record).unwrap();
        assert_eq!(far.unwrap().read(&mut [0; 10]).unwrap_err().kind(), ErrorKind::InvalidData);
    }

    #[test]
    fn reported_bytes_arrive_although_the_writer_is_gone() {
        let (near, far) = connect(true, 1);
        let mut near = near.unwrap();
        near.socket().set_nonblocking(true).unwrap();
        let bytes = vec![5; 1 << 20];
        let written: usize = std::iter::from_fn(|| near.write(&bytes).ok()).sum();
        drop(near);
        let received = io::copy(&mut far.unwrap(), &mut io::sink()).unwrap() as usize;
        assert!(written > 0 && (written..=written + TLS_BUFFER_BYTES).contains(&received), "{received}");
    }
}
