//! Cases that pass on ext4 but may fail on the mount, each with a reason. A case that passes anyway, or does
//! not exist, fails the test, so that the list stays up to date.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suite {
    /// The crate `pjdfstest`.
    Pjdfstest,
    /// Its predecessor in C and shell.
    PjdfstestC,
    /// The file system class of stress-ng.
    StressNg,
}

#[derive(Clone, Copy, Debug)]
pub struct Exclusion {
    pub suite: Suite,
    pub case: &'static str,
    pub why: &'static str,
}

pub const ALL: &[Exclusion] = &[Exclusion {
    suite: Suite::Pjdfstest,
    case: "link::link_count_max",
    why: "the suite asks pathconf for LINK_MAX. The C library answers from a table of file system types, \
          with 127 for every FUSE file system. The suite takes that for unknown and skips the case",
}];

pub fn of(suite: Suite) -> Vec<&'static Exclusion> {
    ALL.iter().filter(|e| e.suite == suite).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_has_a_reason_and_is_there_once() {
        for (i, one) in ALL.iter().enumerate() {
            assert!(one.why.len() > 30, "{}: say why", one.case);
            assert!(
                ALL[..i].iter().all(|o| (o.suite, o.case) != (one.suite, one.case)),
                "{} twice",
                one.case
            );
        }
    }
}
