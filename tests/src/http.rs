//! Plain HTTP requests, to see what a server really sends.

use crate::wait::HANGS_AFTER;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

#[derive(Debug)]
pub struct Reply {
    pub status: u16,
    /// By lower-case name.
    pub headers: BTreeMap<String, String>,
    /// Up to where the connection ended.
    pub body: Vec<u8>,
}

fn end_of_head(reply: &[u8]) -> Option<usize> {
    reply.windows(4).position(|four| four == b"\r\n\r\n")
}

fn is_complete(reply: &[u8]) -> bool {
    let Some(end) = end_of_head(reply) else { return false };
    let head = String::from_utf8_lossy(&reply[..end]).to_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length:")?.trim().parse().ok());
    length.is_some_and(|length: usize| reply.len() >= end + 4 + length)
}

/// Sends a request with these additional headers (lines that end with `\r\n`).
pub fn ask(address: SocketAddr, method: &str, path: &str, headers: &str, body: &[u8]) -> Reply {
    ask_as(address, &address.to_string(), method, path, headers, body)
}

/// Like [`ask`], for a server that the client knows by another name.
pub fn ask_as(
    address: SocketAddr,
    host: &str,
    method: &str,
    path: &str,
    headers: &str,
    body: &[u8],
) -> Reply {
    let mut stream = send(address, host, method, path, &format!("Connection: close\r\n{headers}"), body);
    let mut reply = Vec::new();
    let mut part = [0; 64 << 10];
    // Some servers keep the connection open. Others break it if they cannot send the whole body.
    while !is_complete(&reply)
        && let Ok(read @ 1..) = stream.read(&mut part)
    {
        reply.extend_from_slice(&part[..read]);
        // Like other clients, skip the interim responses before a slow one.
        while reply.starts_with(b"HTTP/1.1 100 ")
            && let Some(end) = end_of_head(&reply)
        {
            reply.drain(..end + 4);
        }
    }
    let end = end_of_head(&reply).expect("a response has a head");
    let head = String::from_utf8_lossy(&reply[..end]).into_owned();
    let mut lines = head.lines();
    let status = lines.next().and_then(|line| line.split(' ').nth(1)?.parse().ok()).expect("a status");
    let headers = lines.filter_map(|line| line.split_once(": "));
    let headers = headers.map(|(name, value)| (name.to_lowercase(), value.to_owned())).collect();
    Reply { status, headers, body: reply.split_off(end + 4) }
}

/// Sends a request, and leaves the response to the caller.
pub fn send(
    address: SocketAddr,
    host: &str,
    method: &str,
    path: &str,
    headers: &str,
    body: &[u8],
) -> TcpStream {
    let mut stream = TcpStream::connect(address).expect("connect to the endpoint");
    stream.set_read_timeout(Some(HANGS_AFTER)).expect("set a timeout");
    let length = if body.is_empty() { String::new() } else { format!("Content-Length: {}\r\n", body.len()) };
    write!(stream, "{method} {path} HTTP/1.1\r\nHost: {host}\r\n{length}{headers}\r\n")
        .and_then(|()| stream.write_all(body))
        .expect("ask");
    stream
}
