//! The names of the real Hub, and where a node can answer for them.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

pub const HUB_NAMES: [&str; 2] = ["huggingface.co", "hf.co"];
/// The address at which a node answers for the Hub. It is not 127.0.0.1, so that a gateway can tell it from a
/// tunnel to the real Hub.
pub const INTERCEPT_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 4, 43)), 443);
