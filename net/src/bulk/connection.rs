//! A bulk connection after its greeting: messages in encrypted records.

use super::progress::BytesReceived;
use crate::bounds::{BULK_GATHER, BULK_STALL};
use crate::frame::{FRAME_LEN, Frame};
use bytes::{Buf, Bytes};
use hfcache_base::buffer::Buffer;
use hfcache_base::limits::{BULK_IDLE, BULK_RECORD};
use hfcache_base::{Error, Kind, Result};
use metrics::counter;
use ring::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, Tag, UnboundKey};
use rustix::net::sockopt;
use std::io::ErrorKind;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

const LEN: usize = 4;
const TAG: usize = 16;
/// Unused bytes before the records to be sent. Bodies and large buffers start at page boundaries, and AMD
/// processors copy ten times slower if the destination is only a few bytes further into its page than the
/// source.
const SKEW: usize = 1_024;

/// The key of one direction and its record counter.
struct Direction {
    key: LessSafeKey,
    records: u64,
}

impl Direction {
    fn new(key: &[u8; 16]) -> Result<Self> {
        let key = UnboundKey::new(&AES_128_GCM, key).map_err(|_| Error::from(Kind::Internal))?;
        Ok(Self { key: LessSafeKey::new(key), records: 0 })
    }

    /// Never repeats: there are fewer than 2^64 records.
    fn nonce(&mut self) -> Nonce {
        let mut nonce = [0; 12];
        nonce[4..].copy_from_slice(&self.records.to_be_bytes());
        self.records += 1;
        Nonce::assume_unique_for_key(nonce)
    }

    /// Encrypts the content of a record. Returns what goes before and after it.
    fn encrypt(&mut self, content: &mut [u8]) -> Result<([u8; LEN], Tag)> {
        assert!(content.len() <= BULK_RECORD, "record too long");
        let len = (content.len() as u32).to_le_bytes();
        let nonce = self.nonce();
        let tag = self.key.seal_in_place_separate_tag(nonce, Aad::from(len), content);
        Ok((len, tag.map_err(|_| Error::new(Kind::Internal, "seal record"))?))
    }
}

/// After an error it is out of sync and must be dropped.
pub(super) struct BulkConnection {
    stream: TcpStream,
    seal: Direction,
    open: Direction,
    /// Encrypted records to be sent, after [`SKEW`].
    out: Vec<u8>,
    /// How long a message may stall while it arrives.
    idle: Duration,
}

fn broken(e: std::io::Error) -> Error {
    // The kernel has given up sending.
    let kind = if e.kind() == ErrorKind::TimedOut { Kind::TimedOut } else { Kind::Unavailable };
    Error::new(kind, "bulk connection lost").with_source(e)
}

fn protocol(what: impl Into<std::borrow::Cow<'static, str>>) -> Error {
    Error::new(Kind::Protocol, what).context("read bulk record")
}

fn record_len(len: usize) -> Result<usize> {
    if len > BULK_RECORD { Err(protocol(format!("record of {len} bytes"))) } else { Ok(len) }
}

fn idle() -> Error {
    Error::new(Kind::TimedOut, "bulk connection stalled")
}

/// Fills `buf`. Fails if no data arrives for `limit`.
async fn read_exact(stream: &mut TcpStream, limit: Duration, buf: &mut [u8]) -> Result<()> {
    read_counting(stream, limit, buf, |_| {}).await
}

/// Reports each number of bytes that has arrived.
async fn read_counting(
    stream: &mut TcpStream,
    limit: Duration,
    buf: &mut [u8],
    count: impl Fn(usize),
) -> Result<()> {
    let mut at = 0;
    while at < buf.len() {
        match timeout(limit, stream.read(&mut buf[at..])).await {
            Ok(Ok(0)) => return Err(broken(ErrorKind::UnexpectedEof.into())),
            Ok(Ok(n)) => {
                count(n);
                at += n;
            }
            Ok(Err(e)) => return Err(broken(e)),
            Err(_) => return Err(idle()),
        }
    }
    Ok(())
}

impl BulkConnection {
    /// `is_probed`: probes find out if packets are lost, so a stall only means that the sender is busy.
    pub(super) fn new(stream: TcpStream, seal: &[u8; 16], open: &[u8; 16], is_probed: bool) -> Result<Self> {
        let seal = Direction::new(seal)?;
        let open = Direction::new(open)?;
        let idle = if is_probed { BULK_STALL } else { BULK_IDLE };
        Ok(Self { stream, seal, open, out: vec![0; SKEW], idle })
    }

    /// For a connection that waits among thousands.
    pub(super) fn free_buffer(&mut self) {
        self.out.shrink_to_fit();
    }

    /// The size of the packets that this machine sends.
    pub(super) fn mtu(&self) -> Result<u32> {
        let is_v4 = self.stream.peer_addr().map_err(broken)?.is_ipv4();
        let mtu = if is_v4 { sockopt::ip_mtu(&self.stream) } else { sockopt::ipv6_mtu(&self.stream) };
        mtu.map_err(|e| Error::io(e.into()))
    }

    /// Makes the connection fail with [`Kind::TimedOut`] if sent bytes are not acknowledged in this time.
    pub(super) fn limit_unacknowledged(&self, time: Duration) -> Result<()> {
        sockopt::set_tcp_user_timeout(&self.stream, time.as_millis() as u32).map_err(|e| Error::io(e.into()))
    }

    /// Closes the connection and discards what is unsent. The other side would not see a normal end behind
    /// lost packets.
    pub(super) fn reset(self) {
        let _ = sockopt::set_socket_linger(&self.stream, Some(Duration::ZERO));
    }

    /// Whether the connection is open and has no pending data, as it must be between calls.
    pub(super) fn is_quiet(&self) -> bool {
        let mut byte = [0];
        matches!(self.stream.try_read(&mut byte), Err(e) if e.kind() == ErrorKind::WouldBlock)
    }

    /// Waits until the other side closes the connection or sends something. Returns the error for a call that
    /// this interrupts.
    pub(super) async fn disturbed(&self) -> Error {
        let peeked = self.stream.peek(&mut [0]).await;
        peeked.map_or_else(broken, |_| Error::new(Kind::Unavailable, "the caller is gone"))
    }

    /// Starts a record in `out`.
    fn begin(&mut self) -> usize {
        let at = self.out.len();
        self.out.extend_from_slice(&[0; LEN]);
        at
    }

    /// Encrypts everything added to `out` since [`Self::begin`].
    fn end(&mut self, at: usize) -> Result<()> {
        let (len, tag) = self.seal.encrypt(&mut self.out[at + LEN..])?;
        self.out[at..at + LEN].copy_from_slice(&len);
        self.out.extend_from_slice(tag.as_ref());
        Ok(())
    }

    async fn flush(&mut self) -> Result<()> {
        self.flush_with(Bytes::new()).await
    }

    /// Sends `out`, and `more` behind it.
    async fn flush_with(&mut self, more: impl Buf) -> Result<()> {
        let mut unsent = Buf::chain(&self.out[SKEW..], more);
        while unsent.has_remaining() {
            match timeout(BULK_STALL, self.stream.write_buf(&mut unsent)).await {
                Ok(Ok(0)) => return Err(broken(ErrorKind::WriteZero.into())),
                Ok(Ok(_)) => {}
                Ok(Err(e)) => return Err(broken(e)),
                Err(_) => return Err(idle()),
            }
        }
        self.out.truncate(SKEW);
        Ok(())
    }

    /// Leaves the last record in `out`, to be sent with the body.
    async fn begin_message(&mut self, frame: &Frame, head: &[u8]) -> Result<()> {
        let first = head.len().min(BULK_RECORD - FRAME_LEN);
        let at = self.begin();
        self.out.extend_from_slice(&frame.encode());
        self.out.extend_from_slice(&head[..first]);
        self.end(at)?;
        for part in head[first..].chunks(BULK_RECORD) {
            self.flush().await?;
            let at = self.begin();
            self.out.extend_from_slice(part);
            self.end(at)?;
        }
        Ok(())
    }

    /// Encrypts the body where it is if nobody else has it, as with a cell that was just read from a disk.
    pub(super) async fn send_owned(&mut self, frame: Frame, head: &[u8], body: Bytes) -> Result<()> {
        let mut body = match Buffer::reclaim(body) {
            Ok(buffer) => buffer,
            Err(shared) => return self.send(frame, head, &[shared]).await,
        };
        self.begin_message(&frame, head).await?;
        for content in body.chunks_mut(BULK_RECORD) {
            let (len, tag) = self.seal.encrypt(content)?;
            self.out.extend_from_slice(&len);
            self.flush_with(Buf::chain(&*content, tag.as_ref())).await?;
        }
        self.end_message(&frame).await
    }

    pub(super) async fn send(&mut self, frame: Frame, head: &[u8], body: &[Bytes]) -> Result<()> {
        self.begin_message(&frame, head).await?;
        let mut pieces = body.iter();
        let mut piece: &[u8] = &[];
        let mut left = frame.body;
        while left > 0 {
            if self.out.len() - SKEW >= BULK_GATHER - BULK_RECORD {
                self.flush().await?;
            }
            let at = self.begin();
            let mut room = left.min(BULK_RECORD);
            left -= room;
            while room > 0 {
                if piece.is_empty() {
                    piece = pieces
                        .next()
                        .ok_or_else(|| Error::new(Kind::Internal, "body is shorter than announced"))?;
                    continue;
                }
                let (now, later) = piece.split_at(room.min(piece.len()));
                self.out.extend_from_slice(now);
                room -= now.len();
                piece = later;
            }
            self.end(at)?;
        }
        self.end_message(&frame).await
    }

    async fn end_message(&mut self, frame: &Frame) -> Result<()> {
        self.flush().await?;
        counter!("hfcache_sent_bytes_total", "lane" => "bulk").increment(frame.body as u64);
        Ok(())
    }

    /// Waits for the next message without a timeout, then reads its frame and head.
    pub(super) async fn receive_head(&mut self) -> Result<(Frame, Bytes)> {
        let len = self.next_message().await?;
        let (frame, start) = self.receive_frame(len).await?;
        Ok((frame, self.complete_head(start, frame.head).await?))
    }

    /// Waits for the next message without a timeout. Returns the length of its first record.
    pub(super) async fn next_message(&mut self) -> Result<usize> {
        let mut len = [0; LEN];
        let got = match self.stream.read(&mut len).await.map_err(broken)? {
            0 => return Err(broken(ErrorKind::UnexpectedEof.into())),
            got => got,
        };
        read_exact(&mut self.stream, self.idle, &mut len[got..]).await?;
        record_len(u32::from_le_bytes(len) as usize)
    }

    /// Reads the first record: the frame, and the start of the head.
    pub(super) async fn receive_frame(&mut self, len: usize) -> Result<(Frame, Vec<u8>)> {
        let mut first = Vec::new();
        self.receive_encrypted(len, &mut first).await?;
        let frame =
            Frame::decode(first.first_chunk().ok_or_else(|| protocol("no frame in the first record"))?)?;
        first.drain(..FRAME_LEN);
        Ok((frame, first))
    }

    /// Reads the rest of a head of `len` bytes.
    pub(super) async fn complete_head(&mut self, mut head: Vec<u8>, len: usize) -> Result<Bytes> {
        if head.len() < len {
            head.reserve_exact(len - head.len() + TAG);
        }
        while head.len() < len {
            let more = record_len(self.receive_len().await?)?;
            if more == 0 || head.len() + more > len {
                return Err(protocol(format!("record of {more} bytes in a head")));
            }
            self.receive_encrypted(more, &mut head).await?;
        }
        if head.len() != len {
            return Err(protocol("head is longer than announced"));
        }
        Ok(head.into())
    }

    async fn receive_len(&mut self) -> Result<usize> {
        let mut len = [0; LEN];
        read_exact(&mut self.stream, self.idle, &mut len).await?;
        Ok(u32::from_le_bytes(len) as usize)
    }

    /// Reads a record and appends its content.
    async fn receive_encrypted(&mut self, len: usize, to: &mut Vec<u8>) -> Result<()> {
        let at = to.len();
        to.resize(at + len + TAG, 0);
        read_exact(&mut self.stream, self.idle, &mut to[at..]).await?;
        let nonce = self.open.nonce();
        let opened = self.open.key.open_in_place(nonce, Aad::from((len as u32).to_le_bytes()), &mut to[at..]);
        opened.map_err(|_| protocol("record authentication failed"))?;
        to.truncate(at + len);
        Ok(())
    }

    /// Reads a body of `len` bytes, decrypting each record in place.
    pub(super) async fn receive_body(&mut self, len: usize, received: &BytesReceived) -> Result<Bytes> {
        if len == 0 {
            return Ok(Bytes::new());
        }
        let mut buffer = Buffer::take(len + TAG + LEN);
        let mut said = self.receive_len().await?;
        let mut at = 0;
        while at < len {
            let plain = BULK_RECORD.min(len - at);
            if said != plain {
                return Err(protocol(format!("record of {said} bytes instead of {plain}")));
            }
            let last = at + plain == len;
            // The tag and the next length temporarily occupy the space of the next record, or the slack.
            let end = at + plain + TAG + if last { 0 } else { LEN };
            read_counting(&mut self.stream, self.idle, &mut buffer[at..end], |n| received.add(n)).await?;
            if !last {
                let next = &buffer[end - LEN..end];
                said = u32::from_le_bytes([next[0], next[1], next[2], next[3]]) as usize;
            }
            let nonce = self.open.nonce();
            let aad = Aad::from((plain as u32).to_le_bytes());
            let opened = self.open.key.open_in_place(nonce, aad, &mut buffer[at..at + plain + TAG]);
            opened.map_err(|_| protocol("record authentication failed"))?;
            at += plain;
        }
        counter!("hfcache_received_bytes_total", "lane" => "bulk").increment(len as u64);
        buffer.truncate(len);
        Ok(buffer.into_bytes())
    }
}
