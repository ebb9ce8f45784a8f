//! `hfcache node run`.

use crate::commands::prelude::*;
use hfcache_node::daemon::run;
use hfcache_node::data::DataDir;
use hfcache_node::data::config::{Config, absolute};
use hfcache_node::log::LogOptions;
use hfcache_node::{metrics, process};

#[derive(Debug, Args)]
#[command(
    after_help = "SIGTERM or SIGINT stops the node cleanly: it unmounts, saves all written data and exits with status 0. \
    A second signal stops it immediately.\n\n\
    SIGUSR1 stops the node for a restart: programs that use the mount wait for the next process, and continue with their open \
    files and locks. SIGHUP is ignored.\n\n\
    EXAMPLE:\n  hfcache node run --data /var/lib/hfcache"
)]
pub struct Run {
    /// Data directory of the node
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    #[command(flatten)]
    log: LogOptions,
    /// Stop when the parent process ends
    #[arg(long, hide = true)]
    with_parent: bool,
}

impl Run {
    pub fn run(self) -> Result<u8> {
        process::ignore_hangups();
        if self.with_parent {
            process::end_with_parent()?;
        }
        let data = DataDir::new(absolute(&self.data)?);
        data.check()?;
        let config = Config::load(&data)?;
        self.log.start(&config.log)?;
        metrics::start()?;
        run(&data, config)
    }
}
