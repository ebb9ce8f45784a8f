//! A bulk connection after its greeting: messages in encrypted records.

use super::progress::BytesReceived;
use crate::bounds::{BULK_GATHER, BULK_STALL};
use crate::frame::{FRAME_LEN, Frame};
use aws_lc_rs::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use bytes::Bytes;
use hfcache_base::buffer::{Buffer, join, split};
use hfcache_base::limits::{BULK_RECORD, GIB};
use hfcache_base::{Error, Kind, Result};
use metrics::counter;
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
/// AES-GCM loses its margin of safety beyond about 360 GiB for one key, so no key encrypts 256 GiB.
const RECORDS_MAX: u64 = 256 * GIB / BULK_RECORD as u64 - 1;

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

    /// The nonce of the next record. Never repeats: there are fewer than 2^64 records.
    fn nonce(&mut self) -> Nonce {
        let mut nonce = [0; 12];
        nonce[4..].copy_from_slice(&self.records.to_be_bytes());
        self.records += 1;
        Nonce::assume_unique_for_key(nonce)
    }

    /// Encrypts `content` into a record at the start of `out`, and returns the length of the record.
    fn encrypt(&mut self, content: &[u8], out: &mut [u8]) -> Result<usize> {
        assert!(content.len() <= BULK_RECORD, "record too long");
        if self.records >= RECORDS_MAX {
            return Err(Error::new(Kind::Unavailable, "the key of a bulk connection is used up"));
        }
        let len = (content.len() as u32).to_le_bytes();
        out[..LEN].copy_from_slice(&len);
        let (ciphertext, tag) = out[LEN..][..content.len() + TAG].split_at_mut(content.len());
        let nonce = self.nonce();
        let sealed = self.key.seal_out_of_place_scatter(nonce, Aad::from(len), content, ciphertext, &[], tag);
        sealed.map_err(|_| Error::new(Kind::Internal, "seal record"))?;
        Ok(LEN + content.len() + TAG)
    }
}

/// An encrypted connection for large bodies. After an error, it is out of sync and must be dropped.
pub(super) struct BulkConnection {
    stream: TcpStream,
    seal: Direction,
    open: Direction,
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

/// Fills `buf`. Fails if no data arrives for [`BULK_STALL`].
async fn read_exact(stream: &mut TcpStream, buf: &mut [u8]) -> Result<()> {
    read_counting(stream, buf, |_| {}).await
}

/// Reports each number of bytes that has arrived.
async fn read_counting(stream: &mut TcpStream, buf: &mut [u8], count: impl Fn(usize)) -> Result<()> {
    let mut at = 0;
    while at < buf.len() {
        match timeout(BULK_STALL, stream.read(&mut buf[at..])).await {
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
    pub(super) fn new(stream: TcpStream, seal: &[u8; 16], open: &[u8; 16]) -> Result<Self> {
        let seal = Direction::new(seal)?;
        let open = Direction::new(open)?;
        Ok(Self { stream, seal, open })
    }

    /// The size of the packets that this machine sends.
    pub(super) fn mtu(&self) -> Result<u32> {
        let is_v4 = self.stream.peer_addr().map_err(broken)?.is_ipv4();
        let mtu = if is_v4 { sockopt::ip_mtu(&self.stream) } else { sockopt::ipv6_mtu(&self.stream) };
        mtu.map_err(|e| Error::io(e.into()))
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

    /// Whether another call may begin. Half of what its keys may encrypt is far more than any call needs.
    pub(super) fn is_reusable(&self) -> bool {
        self.seal.records.max(self.open.records) < RECORDS_MAX / 2 && self.is_quiet()
    }

    /// Waits until the other side closes the connection or sends something. Returns the error for a call that
    /// this interrupts.
    pub(super) async fn disturbed(&self) -> Error {
        let peeked = self.stream.peek(&mut [0]).await;
        peeked.map_or_else(broken, |_| Error::new(Kind::Unavailable, "the caller is gone"))
    }

    /// Sends a message. Each record is encrypted into the same buffer, which stays in the cache of the
    /// processor.
    pub(super) async fn send(&mut self, frame: Frame, head: &[u8], body: &[Bytes]) -> Result<()> {
        let start = [Bytes::from([&frame.encode()[..], head].concat())];
        let mut out = Buffer::take(SKEW + BULK_GATHER);
        let mut end = SKEW;
        for parts in split(&start, BULK_RECORD).chain(split(body, BULK_RECORD)) {
            let content = join(&parts);
            if end + LEN + content.len() + TAG > out.len() {
                self.write_all(&out[SKEW..end]).await?;
                end = SKEW;
            }
            end += self.seal.encrypt(&content, &mut out[end..])?;
        }
        self.write_all(&out[SKEW..end]).await?;
        counter!("hfcache_sent_bytes_total", "lane" => "bulk").increment(frame.body as u64);
        Ok(())
    }

    async fn write_all(&mut self, mut unsent: &[u8]) -> Result<()> {
        while !unsent.is_empty() {
            match timeout(BULK_STALL, self.stream.write(unsent)).await {
                Ok(Ok(0)) => return Err(broken(ErrorKind::WriteZero.into())),
                Ok(Ok(sent)) => unsent = &unsent[sent..],
                Ok(Err(e)) => return Err(broken(e)),
                Err(_) => return Err(idle()),
            }
        }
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
        read_exact(&mut self.stream, &mut len[got..]).await?;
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
        read_exact(&mut self.stream, &mut len).await?;
        Ok(u32::from_le_bytes(len) as usize)
    }

    /// Reads a record and appends its content.
    async fn receive_encrypted(&mut self, len: usize, to: &mut Vec<u8>) -> Result<()> {
        let at = to.len();
        to.resize(at + len + TAG, 0);
        read_exact(&mut self.stream, &mut to[at..]).await?;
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
            read_counting(&mut self.stream, &mut buffer[at..end], |n| received.add(n)).await?;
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

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn no_key_encrypts_256_gib() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut connection = BulkConnection::new(stream, &[1; 16], &[2; 16]).unwrap();
        assert!(connection.is_reusable());
        let half = 128 * GIB / BULK_RECORD as u64;
        for records in [(half, 0), (0, half)] {
            (connection.seal.records, connection.open.records) = records;
            assert!(!connection.is_reusable());
        }
        connection.seal.records = 2 * half - 2;
        let mut encrypt = || connection.seal.encrypt(b"a", &mut [0; 64]).map_err(|e| e.kind());
        assert_eq!([encrypt(), encrypt()], [Ok(LEN + 1 + TAG), Err(Kind::Unavailable)]);
    }
}
