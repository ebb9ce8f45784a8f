//! `hfcache managed on` and `off`.

use crate::commands::prelude::*;
use crate::commands::terminal::progress_bar;
use hfcache_cache::Defect;
use hfcache_node::handlers::cache::convert::{Converted, Hashed, NEW_ENVIRONMENT, TurnOff, TurnOn};

/// The exit status is 1 if some content could not be read, and so was not verified.
pub fn turn_on(dry_run: bool, client: &Client) -> anyhow::Result<u8> {
    let bar = progress_bar(0, "verifying")?;
    let reply = client.ask_with(TurnOn { dry_run }, &bar, |Hashed { done, total }| {
        bar.set_length(total.max(done));
        bar.set_position(done);
    })?;
    let converted: Converted = parse(reply.clone())?;
    if client.json {
        print_json(&reply)?
    } else {
        converted.describe().iter().try_for_each(|line| print(escape(line)))?
    }
    let unreadable = Defect::Unreadable(String::new()).name();
    Ok(converted.defective.iter().any(|file| file.defect == unreadable).into())
}

pub fn turn_off(client: &Client) -> anyhow::Result<u8> {
    client.show(TurnOff {}, |_| format!("The cache is a shared directory. {NEW_ENVIRONMENT}"))
}
