//! The terminal: drawing on the whole screen, and reading keys without waiting for Enter.

use super::draw::{Line, Style};
use anyhow::{Context, Result};
use rustix::io::read;
use rustix::termios::{OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use std::fmt::Write as _;
use std::io::{Write, stdin, stdout};

/// Switches to an empty screen and hides the cursor, and back.
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE: &str = "\x1b[?25h\x1b[?1049l";
/// How long [`Screen::quits`] waits, in tenths of a second.
const KEY_WAIT: u8 = 2;
/// What Ctrl-C sends: signals are off, so that the terminal is restored.
const CTRL_C: u8 = 3;

/// Restores the terminal when dropped.
pub struct Screen(Termios);

impl Screen {
    pub fn open() -> Result<Self> {
        let before = tcgetattr(stdin()).context("read the settings of the terminal")?;
        let mut raw = before.clone();
        raw.make_raw();
        raw.special_codes[SpecialCodeIndex::VMIN] = 0;
        raw.special_codes[SpecialCodeIndex::VTIME] = KEY_WAIT;
        tcsetattr(stdin(), OptionalActions::Flush, &raw).context("change the settings of the terminal")?;
        let screen = Self(before);
        stdout().write_all(ENTER.as_bytes())?;
        Ok(screen)
    }

    /// Columns and rows.
    pub fn size(&self) -> (usize, usize) {
        match tcgetwinsize(stdout()) {
            Ok(size) if size.ws_col > 0 && size.ws_row > 0 => (size.ws_col.into(), size.ws_row.into()),
            _ => (80, 24),
        }
    }

    /// Draws over what was there, so that nothing flickers.
    pub fn show(&mut self, lines: &[Line]) -> Result<()> {
        let (_, height) = self.size();
        let mut text = String::from("\x1b[H");
        for (row, Line { text: line, style }) in lines.iter().take(height).enumerate() {
            let style = match style {
                Style::Plain => "",
                Style::Head => "\x1b[1m",
                Style::Good => "\x1b[1;32m",
                Style::Bad => "\x1b[1;31m",
            };
            let _ = write!(text, "\x1b[{};1H{style}{line}\x1b[0m\x1b[K", row + 1);
        }
        text.push_str("\x1b[J");
        let mut out = stdout().lock();
        out.write_all(text.as_bytes())?;
        Ok(out.flush()?)
    }

    /// Waits a moment for keys, and says whether the user wants to quit.
    pub fn quits(&mut self) -> Result<bool> {
        let mut keys = [0; 16];
        let count = match read(stdin(), &mut keys) {
            Err(rustix::io::Errno::INTR) => 0,
            count => count.context("read from the terminal")?,
        };
        let keys = keys.get(..count).unwrap_or_default();
        Ok(keys.iter().any(|key| matches!(*key, b'q' | b'Q' | CTRL_C)))
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // If the terminal is gone, nobody needs it any more.
        let _ = stdout().write_all(LEAVE.as_bytes()).and_then(|()| stdout().flush());
        let _ = tcsetattr(stdin(), OptionalActions::Flush, &self.0);
    }
}
