//! The QUIC endpoint: sockets, and settings for a cluster network.

pub(crate) mod limiter;
#[cfg(test)]
mod raw_tests;
pub(crate) mod rpc;
pub(crate) mod server;

use crate::bounds;
use crate::crypto::sha256;
use hfcache_base::{Error, Kind, NodeId, Result};
use quinn::congestion::CubicConfig;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    ClientConfig, Endpoint, EndpointConfig, IdleTimeout, MtuDiscoveryConfig, ServerConfig, TokioRuntime,
    TransportConfig, VarInt,
};
use quinn_proto::HashedConnectionIdGenerator;
use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

/// Codes for closing connections and streams.
pub(crate) mod code {
    use quinn::VarInt;

    /// The node is shutting down.
    pub(crate) const BYE: VarInt = VarInt::from_u32(0);
    /// The caller gave up.
    pub(crate) const CANCELED: VarInt = VarInt::from_u32(1);
    /// Not a member (any more).
    pub(crate) const REFUSED: VarInt = VarInt::from_u32(2);
    /// Replaced by a newer connection, or not responding.
    pub(crate) const REPLACED: VarInt = VarInt::from_u32(3);
    /// There is no memory for this call. It was not handled, and may be sent again.
    pub(crate) const FULL: VarInt = VarInt::from_u32(4);
}

/// The error for an address that cannot be bound.
pub(crate) fn bind_failed(what: &str, addr: SocketAddr, e: std::io::Error) -> Error {
    let doing = format!("listen on {addr} ({what})");
    match e.kind() {
        ErrorKind::AddrInUse => {
            let message =
                "the port is in use; is another node running here? choose another with --listen IP:PORT";
            Error::new(Kind::Busy, message).context(doing)
        }
        ErrorKind::AddrNotAvailable => {
            Error::new(Kind::Invalid, "no such address on this machine; choose another with --listen IP:PORT")
                .context(doing)
        }
        _ => Error::io(e).context(doing),
    }
}

/// Binds a UDP socket with large buffers.
pub(crate) fn bind_udp(what: &str, addr: SocketAddr) -> Result<UdpSocket> {
    let socket = UdpSocket::bind(addr).map_err(|e| bind_failed(what, addr, e))?;
    // Best effort: smaller buffers are slower, but work.
    let _ = rustix::net::sockopt::set_socket_recv_buffer_size(&socket, bounds::UDP_SOCKET_BUFFER);
    let _ = rustix::net::sockopt::set_socket_send_buffer_size(&socket, bounds::UDP_SOCKET_BUFFER);
    socket.set_nonblocking(true).map_err(|e| bind_failed(what, addr, e))?;
    Ok(socket)
}

/// How many of the two ends of a connection are light members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LightEnds {
    Neither,
    One,
    Both,
}

impl LightEnds {
    pub(crate) fn of(one: NodeId, other: NodeId) -> Self {
        match (one.is_light(), other.is_light()) {
            (false, false) => Self::Neither,
            (true, true) => Self::Both,
            _ => Self::One,
        }
    }
}

/// The QUIC settings of a connection. Of the `idle` times of both ends, the shorter one counts.
fn transport(idle: Duration, seeks_mtu: bool) -> TransportConfig {
    let mut cubic = CubicConfig::default();
    // A cluster network can handle this immediately; slow start would cost new connections many round trips.
    cubic.initial_window(1 << 20);
    let mut mtu = MtuDiscoveryConfig::default();
    mtu.upper_bound(bounds::UDP_PAYLOAD_MAX);
    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(0))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(None)
        .max_idle_timeout(Some(IdleTimeout::from(VarInt::from_u32(idle.as_millis() as u32))))
        .stream_receive_window(VarInt::from_u32(bounds::STREAM_WINDOW))
        .receive_window(VarInt::from_u32(bounds::CONNECTION_WINDOW))
        .send_window(bounds::CONNECTION_WINDOW.into())
        .initial_rtt(bounds::INITIAL_RTT)
        .mtu_discovery_config(seeks_mtu.then_some(mtu))
        .congestion_controller_factory(Arc::new(cubic));
    transport
}

pub(crate) fn client(crypto: Arc<QuicClientConfig>, light: LightEnds) -> ClientConfig {
    let idle =
        if light == LightEnds::Neither { bounds::CONNECTION_IDLE } else { bounds::LIGHT_CONNECTION_IDLE };
    // Light members only send cells to each other, over TCP. The probes would cost more than the handshake.
    let mut transport = transport(idle, light != LightEnds::Both);
    // Only the client knows whether it needs the connection.
    transport.keep_alive_interval(Some(idle / 2));
    let mut config = ClientConfig::new(crypto);
    config.transport_config(Arc::new(transport));
    config
}

pub(crate) fn server(crypto: Arc<QuicServerConfig>, me: NodeId) -> ServerConfig {
    let mut transport = transport(bounds::LIGHT_CONNECTION_IDLE, !me.is_light());
    transport.max_concurrent_bidi_streams(VarInt::from_u32(bounds::STREAMS_AT_FIRST));
    let mut config = ServerConfig::with_crypto(crypto);
    config.transport_config(Arc::new(transport)).migration(false).max_incoming(4 * bounds::HANDSHAKES_MAX);
    config
}

fn endpoint_config(reset_secret: &[u8]) -> Result<EndpointConfig> {
    // Use the same key after a restart: peers with a connection to the previous run then learn immediately
    // that it is gone, instead of waiting for the idle timeout.
    let key = sha256(&[b"hfcache stateless reset\0", reset_secret].concat());
    let mut config =
        EndpointConfig::new(Arc::new(aws_lc_rs::hmac::Key::new(aws_lc_rs::hmac::HMAC_SHA256, &key)));
    // quinn only answers packets whose connection id it recognises as its own. The ids give their key away, so
    // it is another one.
    let [a, b, c, d, e, f, g, h, ..] = sha256(&[b"hfcache connection ids\0", reset_secret].concat());
    let id_key = u64::from_le_bytes([a, b, c, d, e, f, g, h]);
    config
        .cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(id_key)))
        .max_udp_payload_size(bounds::UDP_PAYLOAD_MAX)
        .map_err(|e| Error::new(Kind::Internal, "QUIC configuration").with_source(e))?
        .min_reset_interval(Duration::from_millis(5));
    Ok(config)
}

/// Creates an endpoint, which only accepts connections if `server` is given.
pub(crate) fn endpoint(
    socket: UdpSocket,
    server: Option<ServerConfig>,
    reset_secret: &[u8],
) -> Result<Endpoint> {
    Endpoint::new(endpoint_config(reset_secret)?, server, socket, Arc::new(TokioRuntime)).map_err(Error::io)
}
