//! For the crate `hfcache-fuzz` only: gives made-up bytes to what this crate reads from the network and from
//! its files.

use crate::frame::{FRAME_LEN, Failure, Frame, Type, decode_error, encode_error};
use crate::gossip::read_message;
use crate::identity::Identity;
use crate::identity::key::key_of;
use crate::join::{JoinGrant, Message, check_request};
use crate::members::WhoReply;
use hfcache_base::fuzz::{check, one_of, value};
use rustls::pki_types::CertificateDer;
use std::path::Path;

fn join(bytes: &[u8]) {
    if let Some(message) = value::<Message>(bytes) {
        let _ = check_request(&message.request);
    }
}

/// A frame and its head, as at the start of every request and reply.
pub fn call(bytes: &[u8]) {
    let Some((start, rest)) = bytes.split_first_chunk::<FRAME_LEN>() else { return };
    let Ok(frame) = Frame::decode(start) else { return };
    assert_eq!(Frame::decode(&frame.encode()).ok(), Some(frame));
    let head = &rest[..rest.len().min(frame.head)];
    match frame.kind {
        Type::Join => join(head),
        Type::Failed => {
            let error = decode_error(head);
            assert_eq!(decode_error(&encode_error(&error)).kind(), error.kind());
        }
        Type::Done => one_of(&[check::<JoinGrant>, check::<WhoReply>, check::<Failure>], head),
        _ => {}
    }
}

/// A gossip message after its decryption.
pub fn gossip(bytes: &[u8]) {
    let _ = read_message(bytes);
}

/// What a stranger sends as its certificate.
pub fn certificate(bytes: &[u8]) {
    let _ = key_of(&CertificateDer::from(bytes));
}

/// The files of an identity, in a directory.
pub fn identity(dir: &Path) {
    let _ = Identity::load(dir);
}
