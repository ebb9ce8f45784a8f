//! What tests need from the machine, and the only way to skip them. The runner counts skips, and CI fails on
//! them.

use crate::{debian, netns, sys};
use std::fmt::Display;
use std::io::Write;
use std::panic::Location;

#[derive(Clone, Copy, Debug)]
pub enum Need {
    /// To mount disks, or to act as other users.
    Root,
    /// Network namespaces, and the machines that are made of them.
    Namespaces,
    /// User namespaces that ordinary users create, as containers without root do.
    UserNamespaces,
    /// Machines that boot their own Debian.
    Debian,
    /// A program on the `PATH`.
    Program(&'static str),
}

impl Need {
    /// Whether this machine has it. If not, records a skip: the caller is going to leave something out.
    #[track_caller]
    pub fn is_met(self) -> bool {
        let Some(reason) = self.missing() else { return true };
        record_skip(reason);
        false
    }

    fn missing(self) -> Option<String> {
        match self {
            Self::Root => (!sys::is_root()).then(|| "this needs root".into()),
            Self::Namespaces => netns::missing(),
            Self::UserNamespaces => {
                let mut unshare = std::process::Command::new("setpriv");
                unshare.args(["--reuid=61001", "--regid=61001", "--clear-groups", "unshare", "-Ur", "true"]);
                let works = unshare.output().is_ok_and(|output| output.status.success());
                (!works).then(|| "this needs root, and user namespaces for ordinary users".into())
            }
            Self::Debian => debian::missing(),
            Self::Program(name) => {
                let path = std::env::var_os("PATH").unwrap_or_default();
                let is_installed = std::env::split_paths(&path).any(|dir| dir.join(name).is_file());
                (!is_installed).then(|| format!("{name} is not installed"))
            }
        }
    }
}

/// Reports that a test leaves something out.
#[track_caller]
pub fn record_skip(reason: impl Display) {
    let at = Location::caller();
    let line = format!("SKIPPED: {reason} ({}:{})\n", at.file(), at.line());
    // `cargo test` would hide what `eprintln!` prints, because the test passes.
    std::io::stderr().write_all(line.as_bytes()).expect("report a skip");
}

/// Unless each [`Need`] is met, records a skip and returns `()` or `None`: `require!(Root, Program("zsh"))`.
#[macro_export]
macro_rules! require {
    ($($need:ident $(($name:expr))?),+) => {
        $(if !$crate::Need::$need $(($name))?.is_met() {
            return Default::default();
        })+
    };
}

/// Records a skip with a formatted reason, and returns `()` or `None`. For what a test only learns by trying.
#[macro_export]
macro_rules! skip {
    ($($reason:tt)+) => {{
        $crate::record_skip(format_args!($($reason)+));
        return Default::default();
    }};
}
