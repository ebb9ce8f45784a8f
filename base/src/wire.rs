//! How values are stored and sent. (Shard files and network frames have layouts of their own.)
//!
//! An encoded value starts with the version of its layout, followed by its fields: bincode 2.0.1,
//! `config::standard()` (little endian, variable-length integers). All types count in *cluster versions*: a
//! layout has the number of the first cluster version in which it is used, see
//! [`ClusterMap::version`](crate::ClusterMap::version). How to change a type is described in
//! `docs/formats/README.md`.
//!
//! Decoding is bounded, so that a corrupt length cannot cause a huge allocation.

use crate::{Error, InodeId, Kind, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::cmp::Ordering;

/// The newest cluster version that this program supports.
pub const VERSION: u8 = 15;
/// The cluster version of the previous release, and the oldest one at which this program works. It shares a cluster
/// with that release only, and raises an older cluster before it does anything else.
pub const PREVIOUS: u8 = 15;
/// What to do when a program from before [`PREVIOUS`] meets this one.
pub const FULL_STOP: &str = "Only release 0.6.0 can be upgraded one node at a time. For an older release, stop all nodes, \
    and then start them with the new program";
/// The oldest stored data that this program can read.
pub const OLDEST: u8 = 3;

/// Longest encoded value that [`decode`] accepts.
const DECODE_MAX: usize = 64 << 20;

/// A value that is stored or sent.
pub trait Versioned: Serialize + DeserializeOwned {
    /// The cluster version that introduced the current layout.
    const VERSION: u8;

    /// Decodes a value with an older layout: as the type that it was then, which is converted.
    fn upgrade(old: &[u8]) -> Result<Self> {
        Err(unsupported(old, Self::VERSION))
    }
}

/// Declares the version of types without an older layout.
#[macro_export]
macro_rules! versioned {
    ($version:literal: $($of:ty),* $(,)?) => {
        $(impl $crate::wire::Versioned for $of {
            const VERSION: u8 = $version;
        })*
    };
}

// Plain values never change. A record that outgrows one becomes a type of its own, with a newer version.
versioned!(3: (), bool, u32, u64, Vec<u8>, Vec<u64>, InodeId);

/// Grows with room for the fields that follow, so that long byte strings are not copied again.
struct Output(Vec<u8>);

impl Output {
    const SPARE_CAPACITY: usize = 128;
}

impl bincode::enc::write::Writer for Output {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> Result<(), bincode::error::EncodeError> {
        if bytes.len() > Self::SPARE_CAPACITY {
            self.0.reserve(bytes.len() + Self::SPARE_CAPACITY);
        }
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

pub fn encode<T: Versioned>(value: &T) -> Vec<u8> {
    encode_with_capacity(value, 0)
}

/// Like [`encode`], for values that may have hundreds of kilobytes. Measuring them first is cheaper than
/// growing a buffer.
pub fn encode_large<T: Versioned>(value: &T) -> Vec<u8> {
    let mut size = bincode::enc::write::SizeWriter::default();
    let measured = bincode::serde::encode_into_writer(value, &mut size, bincode::config::standard());
    encode_with_capacity(value, measured.map_or(0, |()| 1 + size.bytes_written))
}

fn encode_with_capacity<T: Versioned>(value: &T, capacity: usize) -> Vec<u8> {
    let mut out = Output(Vec::with_capacity(capacity + Output::SPARE_CAPACITY));
    out.0.push(T::VERSION);
    let written = bincode::serde::encode_into_writer(value, &mut out, bincode::config::standard());
    // Writing to memory only fails for types serde cannot represent, which tests would catch.
    assert!(written.is_ok(), "encode: {written:?}");
    out.0
}

/// Decodes a value that fills all of `bytes`, with the current or an older layout. Fails with
/// [`Kind::Version`] for other layouts, [`Kind::Protocol`] for anything else that is not exactly one encoded
/// value.
pub fn decode<T: Versioned>(bytes: &[u8]) -> Result<T> {
    let (&version, fields) =
        bytes.split_first().ok_or_else(|| Error::new(Kind::Protocol, "empty message"))?;
    match version.cmp(&T::VERSION) {
        Ordering::Equal => read(fields),
        Ordering::Less => T::upgrade(bytes),
        Ordering::Greater => Err(unsupported(bytes, T::VERSION)),
    }
}

fn unsupported(bytes: &[u8], supported: u8) -> Error {
    let version = bytes.first().copied().unwrap_or_default();
    Error::new(Kind::Version, format!("format {version}; this program supports {supported}"))
}

fn read<T: DeserializeOwned>(fields: &[u8]) -> Result<T> {
    if fields.len() > DECODE_MAX {
        return Err(Error::new(Kind::Protocol, format!("message of {} bytes", fields.len())));
    }
    let config = bincode::config::standard().with_limit::<DECODE_MAX>();
    let (value, used) = bincode::serde::decode_from_slice(fields, config)
        .map_err(|e| Error::new(Kind::Protocol, "decode message").with_source(e))?;
    if used != fields.len() {
        return Err(Error::new(Kind::Protocol, format!("{} bytes after the message", fields.len() - used)));
    }
    Ok(value)
}

/// How many variants an enum has. Only for tests: it asks for one that does not exist and reads the error.
pub(crate) fn variants<T: DeserializeOwned>() -> Option<usize> {
    let error = read::<T>(&[250]).err()?.to_string();
    error.split("i < ").nth(1)?.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Name {
        first: String,
        last: String,
    }

    impl Versioned for Name {
        const VERSION: u8 = 5;

        fn upgrade(old: &[u8]) -> Result<Self> {
            decode::<v3::Name>(old).map(|name| Self { first: String::new(), last: name.0 })
        }
    }

    mod v3 {
        use super::*;

        #[derive(Serialize, Deserialize)]
        pub struct Name(pub String);
        versioned!(3: Name);
    }

    #[test]
    fn what_goes_in_comes_out() {
        let name = Name { first: "a".into(), last: "b".into() };
        assert_eq!(decode::<Name>(&encode(&name)).unwrap(), name);
        assert_eq!(encode(&name), [5, 1, b'a', 1, b'b']);
    }

    #[test]
    fn an_older_layout_is_upgraded_and_a_newer_one_refused() {
        assert_eq!(decode::<Name>(&[3, 1, b'b']).unwrap(), Name { first: String::new(), last: "b".into() });
        for other in [0, 2, 4, 6, 255] {
            let error = decode::<Name>(&[other, 1, b'b']).unwrap_err();
            assert_eq!(error.kind(), Kind::Version);
            assert!(error.to_string().contains(&format!("format {other};")), "{error}");
        }
    }

    /// Lets a field change from one to the other without a new version.
    #[test]
    fn bytes_in_one_piece_are_written_as_one_after_the_other() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Piece(serde_bytes::ByteBuf);
        versioned!(3: Piece);
        for len in [0, 1, 250, 251, 65_536] {
            let bytes: Vec<u8> = (0..len).map(|i| (i % 256) as u8).collect();
            let piece = Piece(serde_bytes::ByteBuf::from(bytes.clone()));
            assert_eq!(encode(&piece), encode(&bytes));
            assert_eq!(decode::<Piece>(&encode(&bytes)).unwrap(), piece);
        }
    }

    #[test]
    fn damage_is_an_error_and_never_a_panic() {
        let good = encode(&Name { first: "x".repeat(100), last: "y".into() });
        for cut in 0..good.len() {
            assert!(decode::<Name>(&good[..cut]).is_err());
        }
        let mut long = good;
        long.push(0);
        assert_eq!(decode::<Name>(&long).unwrap_err().kind(), Kind::Protocol);
        // A claimed length of 2^60 bytes must be rejected before allocating.
        assert!(decode::<Vec<u8>>(&[3, 253, 0, 0, 0, 0, 0, 0, 0, 16]).is_err());
    }
}
