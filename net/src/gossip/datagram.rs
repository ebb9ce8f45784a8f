//! An encrypted gossip datagram:
//!
//! ```text
//! | `hfg1` 4 | sender u64 | run u64 | salt 16 | counter u64 | ciphertext | tag 16 |
//! ```
//!
//! All members share the gossip key, so each run of each node encrypts with its own key, derived from the
//! gossip key, salt, sender and number of the run. That allows using counters as nonces. Header and cluster
//! id are authenticated. A receiver accepts each counter of a run once, within a window that tolerates
//! reordering, and never an older run of a node after a newer one.

use super::keys::GossipKeys;
use crate::bounds::{DATAGRAM_MAX, GOSSIP_SENDERS_MAX};
use crate::crypto::random;
use crate::identity::ClusterId;
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use hfcache_base::{Error, Kind, NodeId, Result};
use std::collections::BTreeMap;
use std::sync::Arc;

const MAGIC: &[u8; 4] = b"hfg1";
const SALT: usize = 16;
const HEADER: usize = 4 + 8 + 8 + SALT + 8;
const TAG: usize = 16;
/// Longest message that fits into a datagram.
pub(super) const MESSAGE_MAX: usize = DATAGRAM_MAX - HEADER - TAG;
/// How far behind the newest counter a datagram may be.
const WINDOW: u64 = 128;

/// One run of one node.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Run {
    sender: NodeId,
    /// Increases with each start of the node.
    number: u64,
    salt: [u8; SALT],
}

impl Run {
    fn key(&self, gossip_key: &[u8; 32]) -> Result<LessSafeKey> {
        let info: [&[u8]; 3] =
            [b"hfcache gossip 1", &self.sender.0.to_le_bytes(), &self.number.to_le_bytes()];
        let secret = Salt::new(HKDF_SHA256, &self.salt).extract(gossip_key);
        let key = secret.expand(&info, &AES_256_GCM).map(UnboundKey::from);
        key.map(LessSafeKey::new).map_err(|_| Error::from(Kind::Internal))
    }

    fn header(&self, counter: u64) -> [u8; HEADER] {
        let mut out = [0; HEADER];
        out[..4].copy_from_slice(MAGIC);
        out[4..12].copy_from_slice(&self.sender.0.to_le_bytes());
        out[12..20].copy_from_slice(&self.number.to_le_bytes());
        out[20..36].copy_from_slice(&self.salt);
        out[36..].copy_from_slice(&counter.to_le_bytes());
        out
    }

    fn parse(header: &[u8; HEADER]) -> Option<(Self, u64)> {
        let number = |at: usize| header[at..at + 8].try_into().map(u64::from_le_bytes).ok();
        let salt = header[20..36].try_into().ok()?;
        let run = Self { sender: NodeId(number(4)?), number: number(12)?, salt };
        (&header[..4] == MAGIC).then_some((run, number(36)?))
    }
}

fn nonce(counter: u64) -> Nonce {
    let mut nonce = [0; 12];
    nonce[4..].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

fn aad(cluster: ClusterId, header: &[u8; HEADER]) -> Aad<[u8; 16 + HEADER]> {
    let mut out = [0; 16 + HEADER];
    out[..16].copy_from_slice(&cluster.0);
    out[16..].copy_from_slice(header);
    Aad::from(out)
}

/// The counters received from a run.
#[derive(Clone, Copy, Default)]
struct ReplayWindow {
    next: u64,
    /// Bit `i`: `next - 1 - i` was received.
    bits: u128,
}

impl ReplayWindow {
    fn is_new(&self, counter: u64) -> bool {
        match self.next.checked_sub(1).and_then(|newest| newest.checked_sub(counter)) {
            None => true,
            Some(back) => back < WINDOW && self.bits & (1 << back) == 0,
        }
    }

    fn note(&mut self, counter: u64) {
        if counter >= self.next {
            let ahead = counter - self.next + 1;
            self.bits = if ahead < WINDOW { self.bits << ahead } else { 0 };
            self.next = counter + 1;
        }
        self.bits |= 1 << (self.next - 1 - counter);
    }
}

struct Known {
    run: Run,
    key: LessSafeKey,
    seen: ReplayWindow,
}

/// Encrypts outgoing and decrypts incoming datagrams.
pub(super) struct DatagramCipher {
    keys: Arc<GossipKeys>,
    cluster: ClusterId,
    run: Run,
    /// The gossip key that `key` is derived from.
    from: [u8; 32],
    key: LessSafeKey,
    counter: u64,
    senders: BTreeMap<NodeId, Known>,
}

impl DatagramCipher {
    pub(super) fn new(keys: Arc<GossipKeys>, cluster: ClusterId, me: NodeId, number: u64) -> Result<Self> {
        let run = Run { sender: me, number, salt: random()? };
        let from = keys.current();
        let key = run.key(&from)?;
        Ok(Self { keys, cluster, run, from, key, counter: 0, senders: BTreeMap::new() })
    }

    pub(super) fn encrypt(&mut self, message: &[u8]) -> Result<Vec<u8>> {
        if message.len() > MESSAGE_MAX {
            return Err(Error::new(Kind::TooLarge, format!("gossip message of {} bytes", message.len())));
        }
        let current = self.keys.current();
        if self.from != current {
            self.key = self.run.key(&current)?;
            self.from = current;
        }
        let header = self.run.header(self.counter);
        let mut out = Vec::with_capacity(HEADER + message.len() + TAG);
        out.extend_from_slice(&header);
        out.extend_from_slice(message);
        let nonce = nonce(self.counter);
        self.counter += 1;
        let tag = self.key.seal_in_place_separate_tag(nonce, aad(self.cluster, &header), &mut out[HEADER..]);
        let tag = tag.map_err(|_| Error::new(Kind::Internal, "seal datagram"))?;
        out.extend_from_slice(tag.as_ref());
        Ok(out)
    }

    /// Decrypts a datagram. `None` if it is foreign, damaged or replayed.
    pub(super) fn open(&mut self, datagram: &[u8]) -> Option<(NodeId, Vec<u8>)> {
        let (header, encrypted) = datagram.split_first_chunk::<HEADER>()?;
        let (run, counter) = Run::parse(header)?;
        if run.sender == self.run.sender || counter == u64::MAX {
            return None;
        }
        let open = |key: &LessSafeKey| {
            let mut plain = encrypted.to_vec();
            let len = key.open_in_place(nonce(counter), aad(self.cluster, header), &mut plain).ok()?.len();
            plain.truncate(len);
            Some(plain)
        };
        let mut seen = ReplayWindow::default();
        let is_full = self.senders.len() >= GOSSIP_SENDERS_MAX;
        match self.senders.get_mut(&run.sender) {
            Some(known) if known.run == run => {
                if !known.seen.is_new(counter) {
                    return None;
                }
                if let Some(plain) = open(&known.key) {
                    known.seen.note(counter);
                    return Some((run.sender, plain));
                }
                // It may use another gossip key now.
                seen = known.seen;
            }
            Some(known) if run.number <= known.run.number => return None,
            None if is_full => return None,
            _ => {}
        }
        let keys = self.keys.accepted().filter_map(|gossip_key| run.key(&gossip_key).ok());
        let (key, plain) = keys.filter_map(|key| open(&key).map(|plain| (key, plain))).next()?;
        seen.note(counter);
        self.senders.insert(run.sender, Known { run, key, seen });
        Some((run.sender, plain))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId([7; 16]);

    fn keys(byte: u8) -> Arc<GossipKeys> {
        Arc::new(GossipKeys::new([byte; 32]))
    }

    fn cipher(node: u64, run: u64) -> DatagramCipher {
        DatagramCipher::new(keys(1), CLUSTER, NodeId(node), run).unwrap()
    }

    #[test]
    fn a_datagram_is_opened_once_in_any_order() {
        let mut one = cipher(1, 1);
        let mut two = cipher(2, 1);
        let mut sent: Vec<_> = (0..200u32).map(|n| one.encrypt(&n.to_le_bytes()).unwrap()).collect();
        sent.swap(3, 60);
        for datagram in &sent {
            assert!(two.open(datagram).is_some());
        }
        for datagram in &sent {
            assert!(two.open(datagram).is_none());
        }
        let last = one.encrypt(b"last").unwrap();
        assert_eq!(two.open(&last).unwrap(), (NodeId(1), b"last".to_vec()));
        // Its own messages are ignored.
        assert!(one.open(&last).is_none());
    }

    #[test]
    fn an_older_run_is_refused_after_a_newer_one() {
        let mut two = cipher(2, 1);
        let mut old = cipher(1, 5);
        let mut new = cipher(1, 6);
        assert!(two.open(&old.encrypt(b"a").unwrap()).is_some());
        let late = old.encrypt(b"b").unwrap();
        assert!(two.open(&new.encrypt(b"c").unwrap()).is_some());
        assert!(two.open(&late).is_none());
        // Same number as a known run, but with another salt.
        assert!(two.open(&cipher(1, 6).encrypt(b"d").unwrap()).is_none());
    }

    #[test]
    fn foreign_and_damaged_datagrams_are_dropped() {
        let mut two = cipher(2, 1);
        let mut stranger = DatagramCipher::new(keys(2), CLUSTER, NodeId(1), 1).unwrap();
        assert!(two.open(&stranger.encrypt(b"x").unwrap()).is_none());
        let mut other = DatagramCipher::new(keys(1), ClusterId([8; 16]), NodeId(1), 1).unwrap();
        assert!(two.open(&other.encrypt(b"x").unwrap()).is_none());
        let good = cipher(1, 1).encrypt(b"message").unwrap();
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            assert!(two.open(&bad).is_none(), "byte {at}");
            assert!(two.open(&good[..at]).is_none(), "cut to {at}");
        }
        // None of this affects the real sender.
        assert!(two.open(&good).is_some());
    }

    #[test]
    fn a_new_key_is_used_at_once_and_the_old_one_accepted_for_a_while() {
        let ours = keys(1);
        let theirs = keys(1);
        let mut one = DatagramCipher::new(ours.clone(), CLUSTER, NodeId(1), 1).unwrap();
        let mut two = DatagramCipher::new(theirs.clone(), CLUSTER, NodeId(2), 1).unwrap();
        let first = one.encrypt(b"a").unwrap();
        assert!(two.open(&first).is_some());
        assert!(theirs.replace([2; 32]) && !theirs.replace([2; 32]));
        assert!(two.open(&one.encrypt(b"b").unwrap()).is_some());
        assert!(one.open(&two.encrypt(b"c").unwrap()).is_none(), "not known here yet");
        ours.replace([2; 32]);
        assert!(two.open(&one.encrypt(b"d").unwrap()).is_some());
        assert!(one.open(&two.encrypt(b"e").unwrap()).is_some());
        assert!(two.open(&first).is_none(), "replayed");
    }

    #[test]
    fn a_message_that_fits_no_datagram_is_refused() {
        let mut one = cipher(1, 1);
        assert_eq!(one.encrypt(&vec![0; MESSAGE_MAX]).unwrap().len(), DATAGRAM_MAX);
        assert_eq!(one.encrypt(&vec![0; MESSAGE_MAX + 1]).unwrap_err().kind(), Kind::TooLarge);
    }
}
