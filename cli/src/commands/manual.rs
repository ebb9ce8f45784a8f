//! `hfcache completions` and `hfcache man`: shell completions and manual pages, generated from the help.
//! Packages include both.

use super::prelude::*;
use clap::Command;
use clap_complete::Shell;

#[derive(Debug, Args)]
#[command(after_help = "EXAMPLES:\n  \
    hfcache completions bash >/etc/bash_completion.d/hfcache\n  \
    hfcache completions fish >~/.config/fish/completions/hfcache.fish")]
pub struct Completions {
    #[arg(value_name = "SHELL", help = "Name of the shell")]
    shell: Shell,
}

impl Completions {
    pub fn run(self, mut program: Command) -> Result<u8> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut program, "hfcache", &mut script);
        print(String::from_utf8_lossy(&script).trim_end()).map(|()| 0)
    }
}

#[derive(Debug, Args)]
#[command(after_help = "EXAMPLE:\n  hfcache man /usr/local/share/man/man1")]
pub struct ManPages {
    /// Directory for the pages; created if missing
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

impl ManPages {
    pub fn run(self, program: Command) -> Result<u8> {
        let write = || {
            std::fs::create_dir_all(&self.dir)?;
            clap_mangen::generate_to(program, &self.dir)
        };
        write().with_context(|| format!("write manual pages to {}", self.dir.display())).map(|()| 0)
    }
}
