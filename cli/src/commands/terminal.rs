//! What commands print, and the questions they ask. No control character passes through here, except the line
//! breaks of a layout. Names get into a layout through `table`, `join_lines` or `escape`, so they add none.

use anyhow::{Result, bail};
use hfcache_layout::secrets::hide_logins;
use hfcache_node::handlers::chunks_done::ChunksDone;
use hfcache_node::units::{escape, escape_json};
use indicatif::style::TemplateError;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use std::fmt::Display;
use std::io::{IsTerminal, Write};
use std::time::Duration;

pub fn chunks_bar(doing: &str) -> Result<ProgressBar, TemplateError> {
    let style = ProgressStyle::with_template(&format!("{doing} {{bar:30}} {{percent}}%"))?;
    Ok(ProgressBar::new(0).with_style(style))
}

pub fn show_chunks(done: &ChunksDone, bar: &ProgressBar) {
    bar.set_length(done.total.max(done.chunks));
    bar.set_position(done.chunks);
}

/// Prints lines on stdout. Unlike `println!`, it does not panic if the pipe is closed.
pub fn print(text: impl Display) -> Result<()> {
    let text = text.to_string();
    // Scripts for shells have tabs.
    let lines = text.split('\n').map(|line| line.split('\t').map(escape).collect::<Vec<_>>().join("\t"));
    writeln!(std::io::stdout(), "{}", lines.collect::<Vec<_>>().join("\n"))?;
    Ok(())
}

pub fn print_json(value: &impl Serialize) -> Result<()> {
    print(escape_json(&serde_json::to_string_pretty(value)?))
}

/// Asks a yes/no question on the terminal; the default is no.
pub fn confirm(question: &str) -> Result<bool> {
    if !std::io::stdin().is_terminal() {
        bail!("{question} Add --yes to confirm.");
    }
    eprint!("{} [y/N] ", escape(question));
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}

/// Shows how many bytes are done, if stderr is a terminal.
pub fn progress_bar(total: u64, what: &'static str) -> Result<ProgressBar> {
    let bar = ProgressBar::new(total);
    let template = "{msg} {bar:30} {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left";
    bar.set_style(ProgressStyle::with_template(template)?);
    bar.set_message(what);
    Ok(bar)
}

/// Prints a message on stderr.
pub fn note(text: &str) {
    eprintln!("hfcache: {}", escape(&hide_logins(text)));
}

/// A spinner on a terminal, for work of unknown length.
pub fn spinner(what: &'static str) -> anyhow::Result<ProgressBar> {
    let bar = ProgressBar::new_spinner();
    bar.set_style(ProgressStyle::with_template("{spinner} {msg} {elapsed}")?);
    bar.set_message(what);
    bar.enable_steady_tick(Duration::from_millis(100));
    Ok(bar)
}
