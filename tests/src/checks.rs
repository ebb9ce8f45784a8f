//! Runs several checks on one cluster, because starting a cluster takes longer than most checks. All of them
//! run, even if some fail; the test then fails at the end and lists the failures.

pub mod two;

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

/// A name and a function.
pub type Check<W> = (&'static str, fn(&W));

#[derive(Debug, Default)]
pub struct Checks {
    done: usize,
    failed: Vec<String>,
}

fn message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().cloned();
    text.or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()))
        .unwrap_or_else(|| "panicked".into())
}

impl Checks {
    /// Runs these checks, and fails if one of them has.
    #[track_caller]
    pub fn run_all<W>(world: &W, all: &[Check<W>]) {
        let mut checks = Self::default();
        checks.run_each(world, all);
        checks.finish();
    }

    /// `HFCACHE_CHECK=PART` runs only checks with `PART` in their name. `HFCACHE_CHECKS_WITHOUT` has names of
    /// checks to leave out.
    pub fn run(&mut self, name: &str, check: impl FnOnce()) {
        if std::env::var("HFCACHE_CHECK").is_ok_and(|part| !name.contains(&part)) {
            return;
        }
        if std::env::var("HFCACHE_CHECKS_WITHOUT").is_ok_and(|names| names.split(' ').any(|one| one == name))
        {
            return println!("  excluded {name}");
        }
        let start = Instant::now();
        self.done += 1;
        match catch_unwind(AssertUnwindSafe(check)) {
            Ok(()) => println!("  ok      {name} ({:.2} s)", start.elapsed().as_secs_f64()),
            Err(panic) => {
                println!("  FAILED  {name}: {}", message(&*panic));
                self.failed.push(format!("{name}: {}", message(&*panic)));
            }
        }
    }

    pub fn run_each<W>(&mut self, world: &W, checks: &[Check<W>]) {
        for (name, check) in checks {
            self.run(name, || check(world));
        }
    }

    /// Fails the test if any check failed, or if none ran.
    pub fn finish(self) {
        println!("  {} checks, {} failed", self.done, self.failed.len());
        assert!(
            self.done > 0,
            "no check ran. If HFCACHE_CHECK is set, also name the test that has this check"
        );
        assert!(
            self.failed.is_empty(),
            "{} of {} checks failed:\n{}",
            self.failed.len(),
            self.done,
            self.failed.join("\n")
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "no check ran")]
    fn nothing_to_check_is_a_failure() {
        Checks::default().finish();
    }

    #[test]
    #[should_panic(expected = "1 of 2 checks failed:\nsecond: because")]
    fn all_run_and_the_failed_are_named() {
        let mut checks = Checks::default();
        checks.run("second", || panic!("because"));
        let mut ran = false;
        checks.run("third", || ran = true);
        assert!(ran);
        checks.finish();
    }
}
