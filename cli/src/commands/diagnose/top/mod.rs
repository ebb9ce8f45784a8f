//! `hfcache top`: a live view of the cluster.

pub mod draw;
pub mod screen;

use crate::commands::prelude::*;
use draw::{Line, Style, UserNames, draw};
use hfcache_node::admin::client::{RequestError, ask};
use hfcache_node::data::DataDir;
use hfcache_node::handlers::diagnose::status::GetOverview;
use hfcache_node::health::overview::Overview;
use screen::Screen;
use std::io::IsTerminal;
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};
use std::time::Duration;

/// Pause between two updates.
const INTERVAL: Duration = Duration::from_secs(2);
/// How long to wait for the node.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Size without a terminal.
const PAPER: (usize, usize) = (100, 60);

#[derive(Debug, Args)]
#[command(
    after_help = "COPIES is the size of the local copies on all nodes. Reads that the kernel answers by itself, from its page \
    cache or straight from a local copy, are not counted. Press q to quit.\n\n\
    EXAMPLES:\n  \
    hfcache top\n  \
    hfcache top --once\n  \
    hfcache top --json | jq '.places[] | {name, bytes, hot}'"
)]
pub struct TopCommand {
    /// Print once and exit
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    client: Client,
}

impl TopCommand {
    pub fn run(self) -> Result<u8> {
        if self.client.json {
            return print_json(&self.client.ask_json(GetOverview::default(), |_| ())?).map(|()| 0);
        }
        if self.once {
            let overview = self.client.ask(GetOverview::default())?;
            let lines = draw(&overview, &mut UserNames::default(), PAPER);
            return lines.iter().try_for_each(|line| print(line.text.trim_end())).map(|()| 0);
        }
        if !std::io::stdin().is_terminal() || !std::io::stdout().is_terminal() {
            bail!("`hfcache top` needs a terminal; use `hfcache top --once` or `--json` in scripts");
        }
        let data = self.client.data_dir()?;
        // Fails before the screen changes if there is no node.
        let first: Overview = parse(ask(&data, GetOverview::default(), TIMEOUT, |_| ())?)?;
        watch(first, &updates(data))
    }
}

/// Asks the node again and again. It may take long to respond, and keys must work meanwhile.
fn updates(data: DataDir) -> Receiver<Result<Overview, String>> {
    let (send, updates) = sync_channel(1);
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(INTERVAL);
            let reply = ask(&data, GetOverview::default(), TIMEOUT, |_| ());
            let update = reply.map_err(|e: RequestError| e.to_string());
            let update = update.and_then(|reply| parse(reply).map_err(|e| format!("{e:#}")));
            if send.send(update).is_err() {
                return;
            }
        }
    });
    updates
}

fn watch(mut overview: Overview, updates: &Receiver<Result<Overview, String>>) -> Result<u8> {
    let mut screen = Screen::open()?;
    let mut names = UserNames::default();
    let mut failure = None;
    loop {
        let mut lines = draw(&overview, &mut names, screen.size());
        if let (Some(failure), Some(line)) = (&failure, lines.first_mut()) {
            *line = Line::new(Style::Bad, format!("No news from the node: {failure}"));
        }
        screen.show(&lines)?;
        let size = screen.size();
        while screen.size() == size {
            if screen.quits()? {
                return Ok(0);
            }
            match updates.try_recv() {
                Ok(Ok(new)) => {
                    overview = new;
                    failure = None;
                    break;
                }
                Ok(Err(reason)) => {
                    failure = Some(reason);
                    break;
                }
                Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Disconnected) => bail!("the thread that asks the node has ended"),
            }
        }
    }
}
