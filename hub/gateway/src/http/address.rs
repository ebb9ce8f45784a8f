//! Builds the addresses of requests. Pure.

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use reqwest::Url;

/// What would end a name, or be dropped from it. [`Url::set_path`] encodes the rest.
const SPECIAL: &AsciiSet = &CONTROLS.add(b'/').add(b'\\').add(b'%').add(b'?').add(b'#').add(b' ');

/// The address of a path below `base`. Encodes each name, also slashes in it. [`Url::path_segments_mut`] would drop
/// tabs and line breaks, and so ask for another file.
pub fn address_below<'a>(base: &Url, names: impl IntoIterator<Item = &'a str>) -> Url {
    let mut path = base.path().strip_suffix('/').unwrap_or(base.path()).to_owned();
    for name in names.into_iter().filter(|name| !matches!(*name, "." | "..")) {
        path.push('/');
        path.extend(utf8_percent_encode(name, SPECIAL));
    }
    let mut url = base.clone();
    url.set_path(&path);
    url
}
