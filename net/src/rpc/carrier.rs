//! Which carrier a connection uses, agreed for each connection after both sides have proven
//! themselves: until then no verbs object is made, so a stranger costs a socket and nothing else.
//!
//! A client that wants a rail says so in its hello. The server answers with one byte and the frames of
//! `verbs::negotiate` follow; one without RDMA answers [`USE_TCP`].
//!
//! A client whose server is on the same machine offers to share its payload memory ([`local`]): the
//! server answers [`USE_LOCAL`] with the name of a Unix socket and a token, the client hands its memory
//! over there with the token, and says on the stream whether it did.
//!
//! A connection that stays on TCP continues with TLS, if the handshake has decided so.
//!
//! RDMA is used only after a full-size packet has made its way over the queue pair and back. After a
//! failure, the server continues with TCP on the same connection. The
//! client closes it, because it has a TCP connection already. A server whose options say `tcp`
//! refuses rails, any other takes what the client can use.

use super::lanes::Class;
use super::port_balance::{Assignment, Caller, PortBalance, candidates};
use super::{HandshakeError, ended, near};
use crate::error::LinkError;
use crate::fabric::{Fabric, Transport};
use crate::handshake::Agreed;
use crate::link::tls::Tls;
use crate::link::verbs::{Draft, PROBE_TIME};
use crate::link::{LinkOptions, local, tcp, tls, verbs};
use crate::shared;
use crate::unix_socket::UnixSocket;
use crate::verbs::negotiate::{End, Frame, PREFIX, Place};
use crate::verbs::pairing::pair;
use crate::verbs::{ActiveRail, Rail};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Bit of the hello's first byte: the client wants RDMA. (Bit 0 was an offer of the first layout,
/// which no release made; it is answered with TCP.)
const OFFER_RDMA: u8 = 2;
/// The client shares its payload memory with a server on its machine.
const OFFER_LOCAL: u8 = 4;
/// The hello's second byte: the class of the connection, by which the server proposes a [`Frame::Trial`].
const TRIAL_SMALL: u8 = 1;
const TRIAL_BULK: u8 = 2;
/// It allows one retransmission. It is short, because a failure only costs balance.
const TRIAL_PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// Answers of the server.
pub(super) const USE_TCP: u8 = 0;
pub(super) const USE_LOCAL: u8 = 3;
const NEGOTIATE: u8 = 2;

const LOOPBACK: &str = "the peer is on this machine's loopback address";

/// What a lane to a peer shall use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Want {
    /// TCP, whatever else there is.
    Tcp,
    /// This side's RDMA rail of that number.
    Rail(usize),
}

/// A connection on its carrier.
pub(super) enum Link {
    Tcp((tcp::TcpTx, tcp::TcpRx)),
    Tls((tcp::TcpTx<tls::TlsWrite>, tcp::TcpRx<tls::TlsRead>)),
    Local(local::Halves),
    /// A server keeps the assignment for as long as the connection.
    Verbs((verbs::VerbsTx, verbs::VerbsRx), Option<Assignment>),
}

/// A connection that was made.
pub(super) struct Made {
    pub(super) link: Link,
    /// Why it is not RDMA, if it is not and was wanted.
    pub(super) why_tcp: Option<String>,
}

/// What this side has beside TCP.
pub(super) struct Carriers {
    fabric: Fabric,
    balance: PortBalance,
}

impl Default for Carriers {
    fn default() -> Self {
        Carriers::of(&Fabric::tcp())
    }
}

/// What one connection will try.
pub(super) struct Plan {
    rail: Option<(usize, Arc<Rail>)>,
    /// The error of network options that cannot be applied.
    invalid: Option<String>,
    /// The server is on this machine.
    local: bool,
    pub(super) encrypts: bool,
    class: Class,
}

impl Carriers {
    /// All rails of `fabric`.
    pub(super) fn of(fabric: &Fabric) -> Carriers {
        Carriers { fabric: fabric.clone(), balance: PortBalance::default() }
    }

    /// Rails that lanes to a server at `address` ("ip:port") may want, those that are down
    /// included, or why there are none.
    pub(super) fn rails_to(&self, address: &str) -> (usize, Option<String>) {
        let ip = address.parse::<SocketAddr>().map(|a| a.ip());
        match self.fabric.rails().len() {
            0 => (0, self.fabric.why_not()),
            _ if ip.is_ok_and(|ip| self.stays_on_tcp(ip)) => (0, Some(LOOPBACK.into())),
            rails => (rails, None),
        }
    }

    fn stays_on_tcp(&self, ip: IpAddr) -> bool {
        crate::fabric::is_loopback(ip) && self.fabric.options().transport != Transport::Rdma
    }

    fn may_share(&self) -> bool {
        self.fabric.options().transport == Transport::Auto && self.fabric.invalid().is_none()
    }

    /// Why `rail` cannot be used now, if it cannot.
    pub(super) fn why_down(&self, rail: usize) -> Option<String> {
        match self.fabric.rails().get(rail) {
            Some(rail) => rail.port().err().map(|why| format!("{}: {why}", rail.device.name())),
            None => Some(self.fabric.why_not().unwrap_or_else(|| "there is no such rail".into())),
        }
    }

    /// What a connection to the peer of `stream` tries for a lane that wants `want`.
    pub(super) fn plan(&self, want: Want, class: Class, stream: &TcpStream) -> Plan {
        let rail = match want {
            Want::Rail(number) => Some((number, self.fabric.rails()[number].clone())),
            Want::Tcp => None,
        };
        // Small calls have no payload to share.
        let local = class == Class::Bulk
            && rail.is_none()
            && self.may_share()
            && is_same_machine(stream)
            && shared::Memory::get().is_some();
        // With the option `tls`, the whole connection is already inside TLS.
        let options = self.fabric.options();
        let encrypts = rail.is_none() && !options.tls && options.encrypts(stream);
        Plan { rail, invalid: self.fabric.invalid().map(ToString::to_string), local, encrypts, class }
    }

    /// The server's side, after the handshake.
    pub(super) async fn answer(
        &self,
        Agreed { hello, key, tls_key, .. }: &Agreed,
        mut stream: TcpStream,
        options: LinkOptions,
    ) -> Result<Made, HandshakeError> {
        if let Some(tls_key) = tls_key {
            let stream = Tls::new(tls_key).accept(stream, hello[1] == TRIAL_BULK).await?;
            return Ok(Made { link: Link::Tls(tls::split(stream, options).map_err(ended)?), why_tcp: None });
        }
        if hello[0] == 0 {
            return Ok(Made { link: Link::Tcp(tcp::split(stream, options)), why_tcp: None });
        }
        // Through shared memory, a client could change a payload after the server has checked it.
        if hello[0] & OFFER_LOCAL != 0 && self.may_share() && key.is_none() {
            if let Some((stream, memory)) = near::accept(&mut stream).await.map_err(ended)? {
                let stream = UnixSocket::new(stream).map_err(ended)?;
                return Ok(Made { link: Link::Local(local::server(stream, memory, options)), why_tcp: None });
            }
            return Ok(Made { link: Link::Tcp(tcp::split(stream, options)), why_tcp: None });
        }
        if hello[0] & OFFER_RDMA == 0 {
            stream.write_u8(USE_TCP).await.map_err(ended)?;
            let why_tcp = Some("the client offers no transport that this side knows".to_owned());
            return Ok(Made { link: Link::Tcp(tcp::split(stream, options)), why_tcp });
        }
        stream.write_u8(NEGOTIATE).await.map_err(ended)?;
        match self.negotiate(hello[1], &mut stream, &options).await? {
            Ok((draft, assignment)) => {
                Ok(Made { link: Link::Verbs(draft.finish(stream), Some(assignment)), why_tcp: None })
            }
            Err(why) => Ok(Made { link: Link::Tcp(tcp::split(stream, options)), why_tcp: Some(why) }),
        }
    }

    /// The server's frames. The inner error is why it ends in TCP.
    async fn negotiate(
        &self,
        trial: u8,
        stream: &mut TcpStream,
        options: &LinkOptions,
    ) -> Result<Result<(Draft, Assignment), String>, HandshakeError> {
        let offer = match read_frame(stream).await? {
            Frame::Offer(place) => place,
            Frame::Refuse(why) => return Ok(Err(why)),
            other => return Err(malformed(other.unexpected("Offer"))),
        };
        let at = (stream.peer_addr().map_err(ended)?.ip(), stream.local_addr().map_err(ended)?.ip());
        let default = match self.toward(offer.clone(), at) {
            Ok(rail) => rail,
            Err(why) => return refuse(stream, why).await,
        };
        let caller =
            Caller { host: at.0, class: if trial == TRIAL_SMALL { Class::Small } else { Class::Bulk } };
        let candidates = candidates(&offer, &self.fabric.active_rails(at.1), at);
        let mut assignment = self.balance.assign(caller, default.number, &candidates);
        let proposed =
            candidates.iter().find(|rail| rail.number == assignment.port && rail.number != default.number);
        let mut unreachable_port = None;
        if let Some(rail) = proposed {
            let (is_reachable, tried) = match make_draft(rail, options) {
                Ok((draft, end)) => {
                    let accepted = Self::accept(&draft, &Frame::Trial(end), stream).await?;
                    // An overloaded server answers probes late. That must not suspend a working port.
                    (accepted.is_ok() || draft.has_received_probe(), accepted.map(|()| draft))
                }
                Err(why) => (false, Err(why)),
            };
            match is_reachable {
                true => self.balance.record_trial(default.number, rail.number, true),
                false => unreachable_port = Some(rail.number),
            }
            match tried {
                Ok(draft) => return Ok(Ok((draft, assignment))),
                Err(why) => {
                    let (client, port) = (at.0, rail.rail.name());
                    tracing::debug!(%client, port, %why, "cannot serve a client on a less loaded port; using its default port");
                }
            }
            assignment = self.balance.assign(caller, default.number, &[]);
        }
        match make_draft(&default, options) {
            Ok((draft, end)) => {
                let accepted = Self::accept(&draft, &Frame::Accept(end), stream).await?;
                // A client's port on another fabric reaches neither port, which says nothing about the proposed one.
                if let Some(port) = unreachable_port.filter(|_| accepted.is_ok()) {
                    self.balance.record_trial(default.number, port, false);
                }
                Ok(accepted.map(|()| (draft, assignment)))
            }
            Err(why) => refuse(stream, why).await,
        }
    }

    /// The server's frames from `first`, an Accept or a Trial. The inner error is the reason of a Refuse.
    async fn accept(
        draft: &Draft,
        first: &Frame,
        stream: &mut TcpStream,
    ) -> Result<Result<(), String>, HandshakeError> {
        write_frame(stream, first).await?;
        let peer = match read_frame(stream).await? {
            Frame::Connect(end) => end,
            Frame::Refuse(why) => return Ok(Err(why)),
            other => return Err(malformed(other.unexpected("Connect"))),
        };
        if let Err(e) = draft.connect(&peer).await {
            return refuse(stream, e.to_string()).await;
        }
        write_frame(stream, &Frame::Ready).await?;
        // The client judges the path; an error of this side's will show as a probe without answer.
        let verdict = {
            let verdict = read_frame(stream);
            tokio::pin!(verdict);
            tokio::select! {
                verdict = &mut verdict => verdict?,
                e = draft.answer_probes() => {
                    tracing::debug!(error = %e, "an RDMA probe failed");
                    verdict.await?
                }
            }
        };
        match verdict {
            Frame::Use => Ok(Ok(())),
            Frame::Refuse(why) => Ok(Err(why)),
            other => Err(malformed(other.unexpected("Use"))),
        }
    }

    /// This side's rail for a client that offers `offer` on a connection between `at`, the client's
    /// address and this side's.
    fn toward(&self, offer: Place, at: (IpAddr, IpAddr)) -> Result<ActiveRail, String> {
        if let Some(why) = self.fabric.why_not() {
            return Err(format!("the server uses no RDMA: {why}"));
        }
        let link = offer.link.name();
        let mut rails = self.fabric.active_rails(at.1);
        let best = pair(&[offer], rails.iter().map(|r| (r.number, &r.port)), at, 0, None);
        let best = best.ok_or_else(|| format!("the server has no {link} port that is up"))?;
        let mut rail = rails.swap_remove(best.ours);
        rail.port.gid = best.gid;
        Ok(rail)
    }
}

impl Plan {
    /// The client's hello.
    pub(super) fn hello(&self) -> [u8; 32] {
        let mut hello = [0; 32];
        hello[0] = match self.rail {
            Some(_) => OFFER_RDMA,
            None if self.local => OFFER_LOCAL,
            None => 0,
        };
        hello[1] = match self.class {
            Class::Small => TRIAL_SMALL,
            Class::Bulk => TRIAL_BULK,
        };
        hello
    }

    /// The client's side, after the handshake.
    ///
    /// # Errors
    /// [`HandshakeError::Rail`] if this rail does not reach the peer.
    pub(super) async fn dial(
        self,
        Agreed { tls_key, .. }: &Agreed,
        mut stream: TcpStream,
        options: LinkOptions,
    ) -> Result<Link, HandshakeError> {
        if let Some(reason) = self.invalid {
            return Err(HandshakeError::Rail { device: "none".into(), reason });
        }
        if let Some(tls_key) = tls_key {
            let stream = Tls::new(tls_key).connect(stream, self.class == Class::Bulk).await?;
            return Ok(Link::Tls(tls::split(stream, options).map_err(ended)?));
        }
        if self.local
            && let Some(near) = near::dial(&mut stream).await.map_err(ended)?
        {
            let near = UnixSocket::new(near).map_err(ended)?;
            return Ok(Link::Local(local::client(near, options)));
        }
        let Some((number, rail)) = &self.rail else { return Ok(Link::Tcp(tcp::split(stream, options))) };
        match dial_rail(*number, rail, &mut stream, &options).await? {
            Ok(draft) => Ok(Link::Verbs(draft.finish(stream), None)),
            Err(reason) => Err(HandshakeError::Rail { device: rail.name(), reason }),
        }
    }
}

pub(super) fn is_same_machine(stream: &TcpStream) -> bool {
    matches!((stream.peer_addr(), stream.local_addr()), (Ok(peer), Ok(here)) if peer.ip() == here.ip())
}

/// The client's frames. The inner error is why it ends in TCP.
async fn dial_rail(
    number: usize,
    rail: &Arc<Rail>,
    stream: &mut TcpStream,
    options: &LinkOptions,
) -> Result<Result<Draft, String>, HandshakeError> {
    match stream.read_u8().await.map_err(ended)? {
        NEGOTIATE => {}
        USE_TCP => return Ok(Err("the server has no RDMA".into())),
        _ => return Err(HandshakeError::Malformed("the server chose a transport that was not offered")),
    }
    let local = stream.local_addr().map_err(ended)?.ip();
    let rail = match rail.port() {
        Ok(port) => ActiveRail { number, rail: rail.clone(), port: port.at(local) },
        Err(why) => return refuse(stream, format!("{}: {why}", rail.device.name())).await,
    };
    write_frame(stream, &Frame::Offer(rail.place())).await?;
    let mut frame = read_frame(stream).await?;
    if let Frame::Trial(peer) = &frame {
        match connect_to(peer, &rail, TRIAL_PROBE_TIMEOUT, stream, options).await? {
            Ok(draft) => return Ok(Ok(draft)),
            Err(why) => {
                tracing::debug!(%why, "cannot use the proposed port of a server; using its default port")
            }
        }
        frame = read_frame(stream).await?;
    }
    match frame {
        Frame::Accept(peer) => connect_to(&peer, &rail, PROBE_TIME, stream, options).await,
        Frame::Refuse(why) => Ok(Err(why)),
        other => Err(malformed(other.unexpected("Accept"))),
    }
}

/// The client's frames after an Accept or a Trial. The inner error is the reason of a Refuse.
async fn connect_to(
    peer: &End,
    rail: &ActiveRail,
    probe_timeout: Duration,
    stream: &mut TcpStream,
    options: &LinkOptions,
) -> Result<Result<Draft, String>, HandshakeError> {
    let (draft, end) = match make(rail, options, peer).await {
        Ok(made) => made,
        Err(e) => return refuse(stream, e.to_string()).await,
    };
    write_frame(stream, &Frame::Connect(end)).await?;
    match read_frame(stream).await? {
        Frame::Ready => {}
        Frame::Refuse(why) => return Ok(Err(why)),
        other => return Err(malformed(other.unexpected("Ready"))),
    }
    if let Err(e) = draft.probe(probe_timeout).await {
        let why = format!("{} cannot reach the server's {}: {e}", rail.rail.name(), peer.place.name);
        return refuse(stream, why).await;
    }
    write_frame(stream, &Frame::Use).await?;
    Ok(Ok(draft))
}

fn make_draft(rail: &ActiveRail, options: &LinkOptions) -> Result<(Draft, End), String> {
    let draft = Draft::new(rail, options).map_err(|e| e.to_string())?;
    let end = draft.end().ok_or("the queue pair was destroyed")?;
    Ok((draft, end))
}

async fn make(rail: &ActiveRail, options: &LinkOptions, peer: &End) -> Result<(Draft, End), LinkError> {
    let draft = Draft::new(rail, options)?;
    draft.connect(peer).await?;
    let end = draft.end().ok_or(LinkError::Closed)?;
    Ok((draft, end))
}

/// Says no, with the reason; both sides go on with TCP.
async fn refuse<T>(stream: &mut TcpStream, why: String) -> Result<Result<T, String>, HandshakeError> {
    write_frame(stream, &Frame::Refuse(why.clone())).await?;
    Ok(Err(why))
}

fn malformed(error: impl std::fmt::Display) -> HandshakeError {
    HandshakeError::Negotiation(error.to_string())
}

async fn write_frame(stream: &mut TcpStream, frame: &Frame) -> Result<(), HandshakeError> {
    stream.write_all(&frame.encode()).await.map_err(ended)
}

async fn read_frame(stream: &mut TcpStream) -> Result<Frame, HandshakeError> {
    let mut prefix = [0; PREFIX];
    stream.read_exact(&mut prefix).await.map_err(ended)?;
    let mut bytes = vec![0; Frame::length(prefix).map_err(malformed)?];
    stream.read_exact(&mut bytes).await.map_err(ended)?;
    Frame::decode(&bytes).map_err(malformed)
}

#[cfg(test)]
#[path = "near_tests.rs"]
mod near_tests;
#[cfg(test)]
#[path = "carrier_tests.rs"]
mod verbs_tests;
