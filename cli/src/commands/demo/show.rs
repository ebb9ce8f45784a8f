//! Output of the demo: a progress bar on a terminal, plain lines elsewhere, and the time of each step.

use indicatif::{ProgressBar, ProgressStyle};
use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

pub(super) struct Show {
    terminal: bool,
    start: Instant,
}

pub(super) struct Step<'a> {
    show: &'a Show,
    title: String,
    start: Instant,
    bar: ProgressBar,
}

impl Show {
    pub(super) fn new() -> Self {
        let terminal = std::io::stderr().is_terminal();
        Self { terminal, start: Instant::now() }
    }

    /// Ignores errors, such as a closed pipe.
    pub(super) fn line(&self, text: &str) {
        let _ = writeln!(std::io::stdout(), "{text}");
    }

    pub(super) fn step(&self, title: &str) -> Step<'_> {
        let bar = if self.terminal {
            let bar = ProgressBar::new_spinner();
            bar.set_style(style("{spinner} {wide_msg} {elapsed}"));
            bar.set_message(title.to_owned());
            bar.enable_steady_tick(Duration::from_millis(100));
            bar
        } else {
            self.line(&format!("        {title} ..."));
            ProgressBar::hidden()
        };
        Step { show: self, title: title.into(), start: Instant::now(), bar }
    }

    pub(super) fn total(&self) {
        self.line(&format!("{:>5.2} s in total", self.start.elapsed().as_secs_f64()));
    }
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar())
}

impl Step<'_> {
    /// Sets the number of bytes that this step will process.
    pub(super) fn expect(&self, total: u64) {
        self.bar.set_length(total);
        self.bar.set_position(0);
        if total > 0 {
            self.bar.set_style(style("{spinner} {msg} [{bar:24}] {bytes}/{total_bytes} {bytes_per_sec}"));
        }
    }

    pub(super) fn advance(&self, bytes: u64) {
        self.bar.inc(bytes);
    }

    pub(super) fn done(self, result: &str) {
        let time = self.start.elapsed().as_secs_f64();
        let tail = if result.is_empty() { String::new() } else { format!(": {result}") };
        self.bar.finish_and_clear();
        self.show.line(&format!("{time:>5.2} s {}{tail}", self.title));
    }
}

impl Drop for Step<'_> {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
