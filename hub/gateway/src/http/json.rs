//! Parses JSON from clients, with a bound on the memory that it becomes. Pure.

use hfcache_base::{Error, Kind, Result};
use serde::de::DeserializeOwned;

/// Each takes up to about 80 bytes, besides its text.
const VALUES_MAX: usize = 500_000;
/// Arrays and objects allocate room for several values at once.
const ARRAY_WEIGHT: usize = 2;
const OBJECT_WEIGHT: usize = 10;

/// Parses a request. Fails with [`Kind::TooLarge`], before it allocates anything, if there are too many
/// values.
pub fn parse_json<T: DeserializeOwned>(json: &[u8]) -> Result<T> {
    if count_values(json) > VALUES_MAX {
        let reason = format!("the request has more than {VALUES_MAX} JSON values; split it into several");
        return Err(Error::new(Kind::TooLarge, reason));
    }
    serde_json::from_slice(json).map_err(|e| Error::new(Kind::Invalid, format!("parse request: {e}")))
}

fn count_values(json: &[u8]) -> usize {
    let mut values = 0;
    let mut in_string = false;
    let mut is_escaped = false;
    for byte in json {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => in_string = !in_string,
            _ if in_string => {}
            b',' | b':' => values += 1,
            b'[' => values += ARRAY_WEIGHT,
            b'{' => values += OBJECT_WEIGHT,
            _ => {}
        }
        if values > VALUES_MAX {
            break;
        }
    }
    values
}
