//! The `hfcache` binary. Everything else is in the library.

use hfcache_cli::Cli;
use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    hfcache_node::version::set_commit(option_env!("HFCACHE_COMMIT").or(hfcache_commit::commit!()));
    Cli::from_args().run()
}
