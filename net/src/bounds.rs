//! Limits used only by the network. Shared ones are in `base::limits`.

use hfcache_base::limits;
use std::time::Duration;

/// Streams a peer may have open: its calls, plus some for pings.
pub const STREAMS_PER_PEER_MAX: u32 = limits::CALLS_PER_PEER_MAX as u32 + 16;
/// Streams a new connection may have, until it has used half of them. Each one that is allowed costs time and
/// memory.
pub const STREAMS_AT_FIRST: u32 = 32;
/// Closes connections on which nothing arrived for this long; their calls fail.
pub const CONNECTION_IDLE: Duration = Duration::from_millis(1_600);
/// The idle limit if one end is a light member. Thousands would otherwise connect again whenever a replica
/// is briefly overloaded.
pub const LIGHT_CONNECTION_IDLE: Duration = limits::SESSION_LEASE;
/// How long an attempt to connect goes on, also after its callers have given up. To begin again would
/// add to the overload.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest pause between two attempts of a light member.
pub const LIGHT_REDIAL_MAX: Duration = Duration::from_secs(3);
/// Most handshakes in progress before new ones take turns, unless they are from replicas.
pub const HANDSHAKES_UNPACED: usize = 16;
/// Closes connections to peers that this node has not called for this long. Dead ones are tried again this
/// often.
pub const UNUSED: Duration = Duration::from_secs(10);
/// Initial guess of the round-trip time; determines how soon a lost first packet is resent.
pub const INITIAL_RTT: Duration = Duration::from_millis(50);
/// Flow-control window of a stream.
pub const STREAM_WINDOW: u32 = 8 << 20;
/// Flow-control window of a connection.
pub const CONNECTION_WINDOW: u32 = 16 << 20;
/// Largest UDP payload. Ten must fit into one 64 KiB send, or the kernel silently drops them.
pub const UDP_PAYLOAD_MAX: u16 = 6_500;
/// Requested socket buffer size; the kernel may grant less.
pub const UDP_SOCKET_BUFFER: usize = 4 << 20;
/// Most concurrent handshakes.
pub const HANDSHAKES_MAX: usize = 256;
/// Most connections from one node; older ones are closed.
pub const CONNECTIONS_FROM_NODE_MAX: usize = 4;
/// Most concurrent connections of joining nodes.
pub const JOINING_MAX: usize = 32;
/// Maximum lifetime of such a connection.
pub const JOINING_LIFETIME: Duration = Duration::from_secs(30);
/// How many attempts of one address, to join or as an unknown node, are handled without a delay; then one per
/// [`JOIN_REFILL`].
pub const JOIN_BURST: u32 = 32;
pub const JOIN_REFILL: Duration = Duration::from_secs(1);
/// Most addresses whose attempts are counted.
pub const JOIN_SOURCES_MAX: usize = 1_024;
pub const JOIN_MAX: usize = 1 << 20;
pub const JOIN_REQUEST_MAX: usize = 16 << 10;
/// Timeout of an attempt to join through one seed.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a light member tries while no seed can admit it.
pub const LIGHT_JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How many members to ask about an unknown key.
pub const INTRODUCERS_MAX: usize = 3;
/// How long to wait for their replies, while the unknown node waits too.
pub const INTRODUCTION_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a light member waits for its serving replica to look up a key.
pub const LIGHT_INTRODUCTION_TIMEOUT: Duration = Duration::from_secs(2);
/// Most unknown keys to ask members about at once.
pub const INTRODUCTIONS_MAX: usize = 32;
/// Longest error message in a reply.
pub const MESSAGE_MAX: usize = 4 << 10;
/// Calls up to this size use the reserve of their caller, so they wait for no other member.
pub const SMALL_CALL_MAX: usize = 16 << 10;
/// The size of that reserve.
pub const SMALL_CALLS_PER_PEER: usize = 256 << 10;
/// A head that makes no progress over QUIC for this long loses its memory.
pub const HEAD_STALL: Duration = Duration::from_secs(3);
/// Bytes per second at which a call must arrive, after [`BULK_STALL`].
pub const ARRIVAL_RATE_MIN: usize = 256 << 10;
/// The first and the longest pause before a call is sent again that its receiver had no memory for.
pub const FULL_PAUSE_MIN: Duration = Duration::from_millis(20);
pub const FULL_PAUSE_MAX: Duration = Duration::from_millis(320);

/// The dialer closes bulk connections that have been idle for this long.
pub const BULK_KEEP: Duration = Duration::from_secs(30);
/// How long all bodies use QUIC after a bulk connection has failed, before the next attempt.
pub const BULK_RETRY: Duration = Duration::from_secs(10);
/// How soon a peer has to reply to a ping if the idle TCP connection to it breaks.
pub const LIFELINE_TIMEOUT: Duration = Duration::from_millis(250);
/// Timeout for the greeting on a bulk connection. A dialer waits longer for a peer that is busy.
pub const BULK_GREETING: Duration = Duration::from_millis(1_000);
/// Most bulk connections that are not authenticated yet.
pub const BULK_UNAUTHENTICATED_MAX: usize = 128;
/// Most bulk connections served at once.
pub const BULK_SERVED_MAX: usize = 8_192;
/// Most of them for one member.
pub const BULK_SERVED_PER_PEER_MAX: usize = 64;
/// Bytes of a probe: more than the largest packet.
pub const PROBE: usize = 64 << 10;
/// How long a transfer may take before its path is probed, and how long a probe may take.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(700);
/// Least time between probes.
pub const PROBE_PAUSE: Duration = Duration::from_secs(1);
/// How long a receiver may accept no data while it still replies to pings, because it may be waiting for its
/// disks. If it stops replying, its QUIC connection is lost much sooner, and its bulk connections with it.
pub const BULK_STALL: Duration = Duration::from_secs(8);
/// How often some of the unused buffers are freed.
pub const BUFFERS_SHRINK_INTERVAL: Duration = Duration::from_millis(500);
/// How often to look for some after there were none.
pub const BUFFERS_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Most bytes of records that are sent at once. A short head fits beside a full record.
pub const BULK_GATHER: usize = limits::BULK_RECORD + 4_096;

pub const GOSSIP_INTERVAL: Duration = Duration::from_secs(3);
/// How long the previous gossip key is accepted after it was replaced.
pub const OLD_GOSSIP_KEY: Duration = Duration::from_secs(600);
/// How often one of the members that do not gossip is contacted.
pub const GOSSIP_CONTACT_INTERVAL: Duration = Duration::from_millis(250);
pub const DATAGRAM_MAX: usize = 65_507;
/// Most senders whose counters are remembered.
pub const GOSSIP_SENDERS_MAX: usize = 8_192;

/// Most seeds in a join token.
pub const TOKEN_SEEDS_MAX: usize = 8;
pub const TOKEN_TEXT_MAX: usize = 1_024;

const _: () = {
    assert!(CONNECTION_IDLE.as_millis() > limits::SUSPECT_AFTER.as_millis());
    assert!(CONNECTION_IDLE.as_millis() < 3_000);
    assert!(INTRODUCTION_TIMEOUT.as_millis() < limits::CONNECT_TIMEOUT.as_millis());
    assert!(LIGHT_INTRODUCTION_TIMEOUT.as_millis() < HANDSHAKE_TIMEOUT.as_millis());
    // Then the calls of an idle light member keep its connection alive.
    assert!(limits::IDLE_RENEW.as_millis() < LIGHT_CONNECTION_IDLE.as_millis() / 2);
    assert!(UDP_PAYLOAD_MAX as usize * 10 <= DATAGRAM_MAX);
    // A probe arrives in one record.
    assert!(PROBE < limits::BULK_RECORD / 2);
};
