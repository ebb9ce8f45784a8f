//! What one writer did to its files, what other nodes saw, and whether that fits together. Pure.

use hfcache_base::limits::{CLOCK_DRIFT_PER_MILLE, JOURNAL_AGE_MAX};
use std::ops::RangeInclusive;
use std::time::Duration;

/// Something that has a number as its value, at first 0. Files are numbered from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fact {
    /// The file that a name refers to.
    Name(usize),
    Mode(u32),
    /// A checksum of the bytes of a file.
    Content(u32),
}

pub type Facts = Vec<(Fact, u32)>;

/// One atomic change.
struct Step {
    facts: Facts,
    called: Duration,
    answered: Option<Duration>,
}

/// What another node saw.
#[derive(Debug)]
struct Observation {
    fact: Fact,
    value: u32,
    /// From the number of steps that were answered before it began to that of the steps that had begun when
    /// it ended.
    steps: RangeInclusive<usize>,
}

#[derive(Default)]
pub struct History {
    steps: Vec<Step>,
    /// How many of them `fsync` has confirmed.
    synced: usize,
    looks: Vec<Observation>,
}

impl History {
    pub fn begin(&mut self, facts: Facts, called: Duration) {
        self.steps.push(Step { facts, called, answered: None });
    }

    /// The last step has succeeded.
    pub fn answer(&mut self, now: Duration) {
        if let Some(step) = self.steps.last_mut() {
            step.answered = Some(now);
        }
    }

    pub fn sync(&mut self) {
        self.synced = self.steps.len();
    }

    pub fn answered(&self) -> usize {
        self.steps.partition_point(|step| step.answered.is_some())
    }

    /// `from`: [`History::answered`] before the look began.
    pub fn observe(&mut self, facts: Facts, from: usize) {
        let to = self.steps.len();
        self.looks.extend(facts.into_iter().map(|(fact, value)| Observation {
            fact,
            value,
            steps: from..=to,
        }));
    }

    fn value(&self, fact: Fact, steps: usize) -> u32 {
        let mut changes = self.steps[..steps].iter().flat_map(|step| &step.facts);
        changes.rfind(|(changed, _)| *changed == fact).map_or(0, |(_, value)| *value)
    }

    /// Whether these facts hold after all steps so far.
    pub fn ends_with(&self, facts: &Facts) -> bool {
        self.leads_to(facts, self.steps.len())
    }

    fn leads_to(&self, facts: &Facts, steps: usize) -> bool {
        facts.iter().all(|(fact, value)| self.value(*fact, steps) == *value)
    }

    /// What is wrong if these facts hold in the end. `may_lose`: the writer's machine has failed.
    pub fn evaluate(&self, end: &Facts, may_lose: bool) -> Option<String> {
        let mut wrong = format!("the files were never like this: {end:?}");
        for kept in (0..=self.steps.len()).filter(|kept| self.leads_to(end, *kept)) {
            wrong = self.check_loss(kept, may_lose)?;
        }
        Some(wrong)
    }

    /// What is wrong if only the first `kept` steps have lasted.
    fn check_loss(&self, kept: usize, may_lose: bool) -> Option<String> {
        let answered = self.answered();
        if kept < answered {
            let span = self.steps[answered - 1].called.saturating_sub(self.steps[kept].answered?);
            let most = JOURNAL_AGE_MAX + JOURNAL_AGE_MAX * CLOCK_DRIFT_PER_MILLE / 1_000;
            if !may_lose || kept < self.synced || span > most {
                return Some(format!(
                    "steps {kept}..{answered} are lost; they took {span:?}, and {} were synced",
                    self.synced
                ));
            }
        }
        let is_right = |Observation { fact, value, steps }: &Observation| {
            (kept.min(*steps.start())..=kept.min(*steps.end())).any(|at| self.value(*fact, at) == *value)
        };
        let wrong = self.looks.iter().find(|look| !is_right(look))?;
        Some(format!("another node saw something old or lost: {wrong:?}; {kept} steps have lasted"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn modes(values: &[u32]) -> Facts {
        (1..).map(Fact::Mode).zip(values.iter().copied()).collect()
    }

    /// Sets the modes of three files to 1, 600 ms apart.
    fn history() -> History {
        let mut history = History::default();
        for file in 1..=3 {
            let now = Duration::from_millis(600) * file;
            history.begin(vec![(Fact::Mode(file), 1)], now);
            history.answer(now);
        }
        history
    }

    #[test]
    fn only_the_last_second_of_a_failed_machine_may_be_lost() {
        assert_eq!(history().evaluate(&modes(&[1, 1, 1]), false), None);
        assert_eq!(history().evaluate(&modes(&[1, 0, 0]), true), None);
        assert!(history().evaluate(&modes(&[1, 1, 0]), false).is_some());
        assert!(history().evaluate(&modes(&[1, 0, 1]), true).is_some());
        assert!(history().evaluate(&modes(&[0, 0, 0]), true).is_some());
    }

    #[test]
    fn what_was_synced_or_seen_lasts_and_nothing_old_is_seen() {
        let mut synced = history();
        let mut seen = history();
        let mut old = history();
        synced.sync();
        seen.observe(modes(&[1, 1, 1]), 0);
        old.observe(modes(&[0]), 1);
        for history in [synced, seen, old] {
            assert!(history.evaluate(&modes(&[1, 1, 0]), true).is_some());
        }
    }
}
