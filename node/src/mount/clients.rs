//! Describes the process of a thread that asks about a file without bytes. All calls block.

use super::environment::{Stat, may_be_offline};
use super::jobs::process;
use super::sockets::sockets_of;
use hfcache_cache::{Process, ProgramKind};
use hfcache_fuse::kernel::procfs::proc_text;
use std::path::PathBuf;

const DOWNLOAD_PROGRAMS: [&str; 3] = ["hf", "huggingface-cli", "huggingface_hub.cli.hf"];

fn kind_of(program: &str, arguments: &[&str]) -> ProgramKind {
    let name = |path: &str| path.rsplit('/').next().unwrap_or_default().to_owned();
    match name(arguments.first().unwrap_or(&"")).as_str() {
        "cp" | "install" | "tar" => return ProgramKind::Copy,
        "rsync" => return ProgramKind::Rsync,
        "hfcache" => return ProgramKind::Own,
        _ => {}
    }
    if !name(program).starts_with("python") {
        return ProgramKind::Other;
    }
    let is_download =
        |pair: &[&str]| DOWNLOAD_PROGRAMS.contains(&name(pair[0]).as_str()) && pair[1] == "download";
    match (arguments.windows(2).any(is_download), arguments.contains(&"--dry-run")) {
        (true, true) => ProgramKind::DryRun,
        (true, false) => ProgramKind::Download,
        (false, _) => ProgramKind::Python,
    }
}

/// `None` if this node cannot see the thread.
pub(crate) fn process_of(thread: u32) -> Option<Process> {
    let read = |name: &str| proc_text(format!("/proc/{thread}/{name}"));
    let id = process(&read("status")?)?;
    let dir = PathBuf::from(format!("/proc/{thread}"));
    let program = dir.join("exe").read_link().ok()?;
    let kind = kind_of(&program.to_string_lossy(), &read("cmdline")?.split('\0').collect::<Vec<_>>());
    Some(Process {
        id,
        start: Stat::of(id)?.start,
        kind,
        sockets: sockets_of(&dir).collect(),
        is_offline: may_be_offline(thread),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_known_by_its_command_line() {
        let python = "/usr/bin/python3.11";
        for (program, line, kind) in [
            (python, "/venv/bin/python /venv/bin/hf download org/model", ProgramKind::Download),
            (python, "/venv/bin/python /venv/bin/hf download org/model --dry-run", ProgramKind::DryRun),
            (python, "/venv/bin/python /venv/bin/hf cache ls", ProgramKind::Python),
            (python, "VLLM::Worker", ProgramKind::Python),
            ("/usr/bin/coreutils", "cp -rL a b", ProgramKind::Copy),
            ("/usr/bin/time", "time hf download org/model", ProgramKind::Other),
        ] {
            assert_eq!(kind_of(program, &line.split(' ').collect::<Vec<_>>()), kind, "{line}");
        }
    }
}
