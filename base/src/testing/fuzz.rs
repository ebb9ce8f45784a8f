//! For the crate `hfcache-fuzz` only: gives made-up bytes to what this crate reads. Other crates have such a
//! module for what they do not export.

use crate::wire::{self, Versioned};

/// Decodes a value. If that works, it must be written in a way that is read as the same value again.
pub fn value<T: Versioned>(bytes: &[u8]) -> Option<T> {
    let value: T = wire::decode(bytes).ok()?;
    let written = wire::encode(&value);
    let again = wire::decode::<T>(&written).map(|again| wire::encode(&again));
    assert!(again.as_ref().is_ok_and(|again| *again == written), "{written:02x?} is read as {again:02x?}");
    Some(value)
}

/// Like [`value`], but without a result, for [`one_of`].
pub fn check<T: Versioned>(bytes: &[u8]) {
    let _ = value::<T>(bytes);
}

/// Decodes a value of one of these types. The first byte chooses it, so only append to such lists.
pub fn one_of(types: &[fn(&[u8])], bytes: &[u8]) {
    if let Some((chosen, rest)) = bytes.split_first()
        && let Some(read) = types.get(usize::from(*chosen))
    {
        read(rest);
    }
}
