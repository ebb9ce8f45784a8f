//! Compares the results of a suite on ext4 and on the mount.

use super::exclusions::{self, Exclusion, Suite};
use std::collections::BTreeMap;
use std::fmt::Write as _;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Passed,
    /// With the suite's message.
    Failed(String),
    /// With the suite's reason.
    Skipped(String),
}

/// By case name.
pub type Outcomes = BTreeMap<String, Outcome>;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// Cases that pass on ext4.
    pub native: usize,
    /// How many of the cases that pass on the reference also pass on the mount.
    pub mount: usize,
    /// Excluded cases that did not pass on the mount.
    pub excluded: usize,
    /// Reasons to fail the test.
    pub wrong: Vec<String>,
}

fn evaluate_with(exclusions: &[&Exclusion], native: &Outcomes, mount: &Outcomes) -> Verdict {
    let mut verdict = Verdict::default();
    for (case, on_ext4) in native {
        let excluded = exclusions.iter().find(|e| e.case == case);
        if *on_ext4 != Outcome::Passed {
            continue;
        }
        verdict.native += 1;
        let here = mount.get(case).cloned().unwrap_or(Outcome::Skipped("not run".into()));
        match (here, excluded) {
            (Outcome::Passed, None) => verdict.mount += 1,
            (Outcome::Passed, Some(_)) => {
                verdict.mount += 1;
                verdict.wrong.push(format!("{case}: passes now; remove it from the exclusions"));
            }
            (_, Some(_)) => verdict.excluded += 1,
            (Outcome::Failed(reason), None) => verdict.wrong.push(format!("{case}: {reason}")),
            (Outcome::Skipped(reason), None) => {
                verdict.wrong.push(format!("{case}: skipped on the mount: {reason}"))
            }
        }
    }
    for exclusion in exclusions {
        if native.get(exclusion.case) != Some(&Outcome::Passed) {
            let case = exclusion.case;
            verdict.wrong.push(format!("{case}: excluded, but does not pass on ext4"));
        }
    }
    verdict
}

/// Fails the test if a case that passes on ext4 neither passes on the mount nor is excluded, or if an
/// excluded case passes. Fewer than `least` cases passing on ext4 also fail it: then the suite itself did not
/// run.
pub fn evaluate(suite: Suite, least: usize, native: &Outcomes, mount: &Outcomes) {
    let verdict = evaluate_with(&exclusions::of(suite), native, mount);
    let mut text = format!(
        "{suite:?}: {} cases pass on ext4, {} of them on the mount, {} are excluded",
        verdict.native, verdict.mount, verdict.excluded
    );
    for (case, outcome) in native.iter().filter(|(_, o)| **o != Outcome::Passed) {
        let _ = write!(text, "\n  not compared: {case} on ext4: {outcome:?}");
    }
    println!("{text}");
    assert!(verdict.native >= least, "only {} cases pass on ext4; expected at least {least}", verdict.native);
    assert!(
        verdict.wrong.is_empty(),
        "{} cases of {suite:?} differ from ext4:\n{}",
        verdict.wrong.len(),
        verdict.wrong.join("\n")
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcomes(list: &[(&str, Outcome)]) -> Outcomes {
        list.iter().map(|(name, outcome)| ((*name).to_owned(), outcome.clone())).collect()
    }

    #[test]
    fn every_way_to_be_wrong_is_told() {
        let failed = || Outcome::Failed("why".into());
        let native = outcomes(&[
            ("good", Outcome::Passed),
            ("bad", Outcome::Passed),
            ("silent", Outcome::Passed),
            ("known", Outcome::Passed),
            ("repaired", Outcome::Passed),
            ("ext4 can't", failed()),
        ]);
        let mount = outcomes(&[
            ("good", Outcome::Passed),
            ("bad", failed()),
            ("known", failed()),
            ("repaired", Outcome::Passed),
            ("ext4 can't", failed()),
        ]);
        let list = ["known", "repaired", "no such case"].map(|case| Exclusion {
            suite: Suite::Pjdfstest,
            case,
            why: "a test",
        });
        let verdict = evaluate_with(&list.iter().collect::<Vec<_>>(), &native, &mount);
        assert_eq!((verdict.native, verdict.mount, verdict.excluded), (5, 2, 1));
        assert_eq!(
            verdict.wrong,
            [
                "bad: why",
                "repaired: passes now; remove it from the exclusions",
                "silent: skipped on the mount: not run",
                "no such case: excluded, but does not pass on ext4",
            ]
        );
    }
}
