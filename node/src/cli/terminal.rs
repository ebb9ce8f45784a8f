//! What commands print, and the questions they ask.

use anyhow::{Result, bail};
use serde::Serialize;
use std::fmt::Display;
use std::io::{IsTerminal, Write};

/// Prints a line on stdout. Unlike `println!`, it does not panic if the pipe is closed.
pub fn print(text: impl Display) -> Result<()> {
    writeln!(std::io::stdout(), "{text}")?;
    Ok(())
}

pub fn print_json(value: &impl Serialize) -> Result<()> {
    print(serde_json::to_string_pretty(value)?)
}

/// Asks a yes/no question on the terminal; the default is no.
pub fn confirm(question: &str) -> Result<bool> {
    if !std::io::stdin().is_terminal() {
        bail!("{question} Add --yes to confirm.");
    }
    eprint!("{question} [y/N] ");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}
