//! Plays one history against the model and a site, and compares them after each step.

use crate::site::Site;
use crate::spec::{
    Action, Listing, LockedLoad, Meanwhile, Model, Outcome, Promise, Violation, any_of, require,
};
use crate::steps::{File, HEADS, Interface, Name, Node, Op, Rev, Step, TAGS, Via, Who, git_id, has_gateway};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Longer than any wait that the manual names for these settings.
const PATIENCE: Duration = Duration::from_secs(300);
/// A look can fall into an eviction or a download. It is repeated after this time if it was not right.
const SECOND_LOOK: Duration = Duration::from_millis(300);
/// How long a program waits on a node that is cut off.
const OUTAGE: Duration = Duration::from_secs(15);
const LOOKS_MAX: usize = 10;
const STATES_MAX: usize = 64;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Played {
    /// How often each kind of step has succeeded, and how often it was refused.
    pub counts: BTreeMap<String, (u64, u64)>,
    /// The steps that were refused, or meant nothing.
    pub idle: BTreeSet<usize>,
    pub failure: Option<Failure>,
    /// What has happened, for people.
    pub log: Vec<String>,
}

impl Played {
    fn done(&self) -> u64 {
        self.counts.values().map(|(done, _)| done).sum()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// How many steps lead to it.
    pub steps: usize,
    /// The kinds of the last ones.
    pub during: String,
    pub violation: Violation,
}

type Listings = BTreeMap<Name, Listing>;

struct Player<'a> {
    site: &'a dyn Site,
    /// All states that fit what was seen. They only differ in what cannot be seen yet, such as the trash.
    states: Vec<Model>,
    played: Played,
    titles: BTreeMap<String, usize>,
    /// Chooses interfaces, nodes and files in turn.
    turn: usize,
    is_thrifty: bool,
}

/// With `is_thrifty`, it skips most steps that name something that does not exist.
pub async fn play(site: &dyn Site, history: &[Step], is_thrifty: bool) -> Played {
    let mut player = Player {
        site,
        states: vec![Model::new(has_gateway(history))],
        played: Played::default(),
        titles: [].into(),
        turn: 0,
        is_thrifty,
    };
    let mut rest = history;
    let mut during = String::new();
    let mut result = Ok(());
    while result.is_ok() && !rest.is_empty() {
        let (steps, later) = rest.split_at(together(rest));
        rest = later;
        during = Vec::from_iter(steps.iter().map(|step| step.3.kind())).join(" ");
        let before = player.played.done();
        result = player.advance(steps).await;
        if result.is_ok() && player.played.done() == before {
            let end = history.len() - rest.len();
            player.played.idle.extend(end - steps.len()..end);
        }
    }
    if result.is_ok() {
        during = "the end".into();
        result = player.check_all().await;
    }
    let failure =
        result.err().map(|violation| Failure { steps: history.len() - rest.len(), during, violation });
    Played { failure, ..player.played }
}

/// How many steps belong to the first.
fn together(steps: &[Step]) -> usize {
    let is_work = |step: &Step| {
        !step.3.is_setting()
            && !step.3.is_modifier()
            && !matches!(
                step.3,
                Op::Wait(_)
                    | Op::Share(..)
                    | Op::Finish
                    | Op::Close
                    | Op::Recover
                    | Op::Upgrade
                    | Op::Reconnect
                    | Op::Lock(_)
            )
    };
    let is_repeatable = |op: &Op| {
        !matches!(
            op,
            Op::Commit(_, _, Via::PullRequest)
                | Op::Open(..)
                | Op::Publish(_)
                | Op::Prune(_)
                | Op::Send(_)
                | Op::Lose(_)
        )
    };
    let is_lasting = |step: &Step| matches!(step.3, Op::Open(..) | Op::Send(_) | Op::Write(_));
    // The model only learns the names of rewritten commits from a look.
    let prunes_rewritten =
        |one: &Step, other: &Step| matches!((&one.3, &other.3), (Op::Prune(_), Op::Purge(_) | Op::Squash(_)));
    let meets_loss = |one: &Step, other: &Step| {
        matches!(one.3, Op::Lose(_)) && !matches!(other.3, Op::Load(..) | Op::Locked(..) | Op::Worker(..))
    };
    // A user has one inbox. The command takes a lock for it, which the simulated one lacks.
    let imports = |step: &Step| matches!(step.3, Op::Import(_) | Op::MoveIn(..));
    let is_alike =
        |one: &Step, other: &Step| one.3.kind() == other.3.kind() || imports(one) && imports(other);
    let user = |step: &Step| if matches!(step.3, Op::MoveIn(..)) { Who::Root } else { step.0 };
    match steps {
        [Step(.., Op::Overlap(_)), one, other, ..]
            if is_work(one)
                && !prunes_rewritten(one, other)
                && !prunes_rewritten(other, one)
                && !meets_loss(one, other)
                && !meets_loss(other, one)
                && is_work(other)
                && !(user(one) == user(other) && (is_lasting(one) || is_alike(one, other))) =>
        {
            3
        }
        [Step(.., Op::Crash(_)), step, ..] if is_work(step) && is_repeatable(&step.3) => 2,
        [Step(.., Op::Kill(..)), Step(.., Op::Load(_, _, Interface::Job)), ..] => 2,
        [Step(.., Op::Mute(_)), Step(.., Op::Load(..)), ..] => 2,
        [Step(.., Op::Cut), Step(_, Node::Light, _, Op::Load(_, _, interface)), ..]
            if interface.way().is_some() =>
        {
            2
        }
        [Step(.., Op::Cut), Step(_, Node::Light, _, Op::Worker(..)), ..] => 2,
        _ => 1,
    }
}

fn unusable(error: &anyhow::Error) -> Violation {
    Violation {
        promise: Promise::Integrity,
        rule: "the cache can be read".into(),
        details: format!("{error:#}"),
    }
}

fn after(
    states: &[Model],
    action: &Action,
    outcome: &Outcome,
    meanwhile: Meanwhile,
) -> Result<Vec<Model>, Violation> {
    any_of(states.iter().map(|state| state.after(action, outcome, meanwhile)))
}

impl Player<'_> {
    fn each(&mut self, change: impl Fn(&mut Model, Duration)) {
        self.states.iter_mut().for_each(|state| change(state, self.site.now()));
    }

    /// Titles do not depend on unrelated steps, so that commits keep their names while a history shrinks.
    fn plan(&mut self, step: &Step) -> Option<Action> {
        let text = format!("{:?} {:?}", step.2, step.3);
        let count = self.titles.entry(text.clone()).or_default();
        *count += 1;
        let action = self.states[0].plan(step, format!("{text} {count}"))?;
        let is_skipped = self.is_thrifty
            && self.states[0].is_futile(&action)
            && git_id(action.title.as_bytes()).as_str() > "2";
        let is_possible = self.site.can(&action, self.states[0].changes_nothing(&action));
        (is_possible && !is_skipped && !step.3.is_modifier()).then_some(action)
    }

    async fn perform(&self, action: &Action) -> Result<Outcome, Violation> {
        let outcome = timeout(PATIENCE, self.site.perform(action)).await;
        let rule = "every call ends".into();
        outcome.map_err(|_| Violation { promise: Promise::Fairness, rule, details: format!("{action:?}") })
    }

    fn note(&mut self, action: &Action, outcome: &Outcome) {
        let Action { who, node, name, op, revision, commits, .. } = action;
        let kind = match action.locked {
            Some(LockedLoad { has_variable: false, .. }) => "Worker".into(),
            Some(_) => "Locked".into(),
            None if self.states[0].is_path_to_absent(action) => "Absent path".into(),
            None => op.kind(),
        };
        let lock = action.locked.as_ref().map(|locked| format!(" {locked:?}")).unwrap_or_default();
        let counts = self.played.counts.entry(kind).or_default();
        let result = match outcome {
            Outcome::Done(report) => {
                counts.0 += 1;
                format!("done {}", report.commit.as_deref().unwrap_or_default())
            }
            Outcome::Refused(why) => {
                counts.1 += 1;
                format!("refused: {}", why.escape_debug())
            }
        };
        let time = self.site.now().as_secs_f64();
        self.played.log.push(format!(
            "{time:7.3} {who:?} {node:?} {name:?} {op:?} {revision} {commits:?}{lock}: {result}"
        ));
    }

    async fn advance(&mut self, steps: &[Step]) -> Result<(), Violation> {
        let actions = Vec::from_iter(steps.iter().filter_map(|step| self.plan(step)));
        let names = self.concerned(&actions);
        self.each(|state, now| state.began = now);
        match (&steps[0], actions.as_slice()) {
            (Step(.., Op::Overlap(delay)), [one, other]) => {
                let later = async {
                    sleep(Duration::from_millis(*delay)).await;
                    self.perform(other).await
                };
                let (first, second) = tokio::join!(self.perform(one), later);
                let (first, second) = (first?, second?);
                self.note(one, &first);
                self.note(other, &second);
                self.settle(&names, |states| {
                    let orders = [[(one, &first), (other, &second)], [(other, &second), (one, &first)]];
                    any_of(orders.map(|[a, b]| {
                        after(&after(states, a.0, a.1, Meanwhile::Step(b.0))?, b.0, b.1, Meanwhile::Step(a.0))
                    }))
                })
                .await
            }
            (Step(_, node, _, Op::Crash(delay)), [action]) => self.crash(*node, *delay, action, &names).await,
            (Step(.., Op::Kill(gateway, delay)), [action]) => {
                let kill = async {
                    sleep(Duration::from_millis(*delay)).await;
                    self.site.kill_gateway(*gateway).await
                };
                let (outcome, restarted) = tokio::join!(self.perform(action), kill);
                restarted.map_err(|e| unusable(&e))?;
                let outcome = outcome?;
                self.note(action, &outcome);
                self.played.counts.entry("Kill".into()).or_default().0 += 1;
                self.settle(&names, |states| after(states, action, &outcome, Meanwhile::Kill)).await
            }
            (Step(.., Op::Cut), [action]) => {
                self.site.cut_off().await.map_err(|e| unusable(&e))?;
                let outcome = timeout(OUTAGE, self.site.perform(action)).await;
                let outcome = outcome.unwrap_or_else(|_| Outcome::Refused("it waits for the cluster".into()));
                self.note(action, &outcome);
                self.site.crash(Node::Light).await.map_err(|e| unusable(&e))?;
                self.played.counts.entry("Cut".into()).or_default().0 += 1;
                self.each(|state, now| state.crash(Node::Light, now));
                self.settle(&Name::ALL.into(), |states| after(states, action, &outcome, Meanwhile::Cut)).await
            }
            (Step(.., op), [action]) => {
                if let Op::Mute(time) = op {
                    self.site.mute_gateways(Duration::from_millis(*time)).map_err(|e| unusable(&e))?;
                }
                let outcome = self.perform(action).await?;
                self.note(action, &outcome);
                self.settle(&names, |states| after(states, action, &outcome, Meanwhile::Nothing)).await
            }
            _ => Ok(()),
        }
    }

    /// What has reported success must last. Anything else is repeated, as a user would do.
    async fn crash(
        &mut self,
        node: Node,
        delay: u64,
        action: &Action,
        names: &BTreeSet<Name>,
    ) -> Result<(), Violation> {
        let crash = async {
            sleep(Duration::from_millis(delay)).await;
            self.site.crash(node).await
        };
        let (outcome, restarted) = tokio::join!(self.perform(action), crash);
        restarted.map_err(|e| unusable(&e))?;
        let outcome = outcome?;
        self.note(action, &outcome);
        self.played.counts.entry("Crash".into()).or_default().0 += 1;
        self.each(|state, now| state.crash(node, now));
        if matches!(outcome, Outcome::Done(_)) {
            return self.settle(names, |states| after(states, action, &outcome, Meanwhile::Crash)).await;
        }
        let both = |states: &[Model]| any_of(states.iter().map(|state| state.interrupted(action, &outcome)));
        let states = both(&self.states)?;
        for (name, seen) in self.look(names).await? {
            Model::compare_between(&states, name, &seen)?;
        }
        let repeated = self.perform(action).await?;
        self.note(action, &repeated);
        self.settle(names, |states| after(&both(states)?, action, &repeated, Meanwhile::Nothing)).await?;
        self.each(|state, _| state.repeat(action));
        Ok(())
    }

    /// The names whose content these actions can change.
    fn concerned(&self, actions: &[Action]) -> BTreeSet<Name> {
        if self.states[0].evicts()
            || self.states[0].has_redirects()
            || actions.iter().any(|action| {
                matches!(action.op, Op::Wait(_) | Op::Capacity(_) | Op::Upgrade | Op::Rename(_))
                    || matches!(action.op, Op::Lose(_) | Op::Reconnect)
            })
        {
            return Name::ALL.into();
        }
        let other =
            |action: &Action| if let Op::Move(to) | Op::Alias(to) = action.op { to } else { action.name };
        actions
            .iter()
            .flat_map(|action| [action.name, self.states[0].follow(action.name), other(action)])
            .collect()
    }

    async fn look(&self, names: &BTreeSet<Name>) -> Result<Listings, Violation> {
        let mut listings = Listings::new();
        for name in names {
            listings.insert(*name, self.site.list(*name).await.map_err(|e| unusable(&e))?);
        }
        Ok(listings)
    }

    /// Goes on with the possible states that the site agrees with.
    async fn settle(
        &mut self,
        names: &BTreeSet<Name>,
        next: impl Fn(&[Model]) -> Result<Vec<Model>, Violation>,
    ) -> Result<(), Violation> {
        let mut last = None;
        for _ in 0..LOOKS_MAX {
            let listings = self.look(names).await;
            let checked = match &listings {
                Ok(listings) => self.choose(listings, &next).await,
                Err(violation) => Err(violation.clone()),
            };
            match checked {
                Ok(states) => {
                    self.states = states;
                    return Ok(());
                }
                Err(violation) if last.as_ref().is_some_and(|(seen, _)| *seen == listings) => {
                    return Err(violation);
                }
                Err(violation) => last = Some((listings, violation)),
            }
            sleep(SECOND_LOOK).await;
        }
        last.map_or(Ok(()), |(_, violation)| Err(violation))
    }

    async fn choose(
        &mut self,
        listings: &Listings,
        next: impl Fn(&[Model]) -> Result<Vec<Model>, Violation>,
    ) -> Result<Vec<Model>, Violation> {
        let paid = self.site.paid().await.map_err(|e| unusable(&e))?;
        let used = self.site.used().await.map_err(|e| unusable(&e))?;
        self.each(|state, now| (state.now, state.used) = (now, used.max(state.used)));
        let mut before = self.states.clone();
        before.extend(
            self.states.iter().filter(|state| state.evicts()).map(|state| state.after_evictions(listings)),
        );
        let compared = next(&before)?.into_iter().map(|mut state| {
            listings.iter().try_for_each(|(name, seen)| state.compare(*name, seen))?;
            state.compare_payments(&paid)?;
            state.used = used;
            Ok(vec![state])
        });
        let mut states = Vec::new();
        for state in any_of(compared)? {
            if states.len() < STATES_MAX && !states.contains(&state) {
                states.push(state);
            }
        }
        self.turn += 1;
        let name = Vec::from_iter(listings.keys())[self.turn % listings.len()];
        self.check_interfaces(&states, *name, self.turn, false).await?;
        Ok(states)
    }

    /// Each user asks for a file, or for all. They get it through each interface if they may, or else through none.
    async fn check_interfaces(
        &self,
        states: &[Model],
        name: Name,
        turn: usize,
        is_full: bool,
    ) -> Result<(), Violation> {
        let model = &states[0];
        let repo = model.repo(model.follow(name));
        let branches = repo.branches.keys().filter(|name| !name.starts_with("refs/"));
        let long = branches.map(|name| format!("{HEADS}{name}"));
        let long = Vec::from_iter(long.chain(repo.tags.keys().map(|name| format!("{TAGS}{name}"))));
        let revisions = repo.branches.keys().chain(repo.tags.keys()).chain(repo.commits.keys()).chain(&long);
        let files = revisions.filter_map(|revision| Some((revision, &repo.commits[repo.meaning(revision)?])));
        let files = Vec::from_iter(files.flat_map(|(revision, commit)| {
            commit.present.iter().map(move |file| (revision, *file, commit.files[file]))
        }));
        for at in 0..if is_full { files.len().max(Who::ALL.len()) } else { 2 } {
            let turn = turn * 2 + at;
            let Some(&(revision, file, version)) = turn.checked_rem(files.len()).map(|at| &files[at]) else {
                break;
            };
            let who = Who::ALL[turn % Who::ALL.len()];
            let reader = (
                who,
                [Node::Replica, Node::Light][turn / 3 % 2],
                [Interface::Endpoint, Interface::View, Interface::Mount]
                    [if revision.starts_with(HEADS) { 0 } else { turn % 3 }],
            );
            if reader.2 == Interface::View
                && repo.meaning(revision).is_some_and(|id| repo.commits[id].may_be_hidden())
            {
                continue;
            }
            if states.iter().all(|state| state.is_closed(name, Some((file, version)))) {
                self.check_closed(model, reader, name, revision, file).await?;
            }
            if states.iter().any(|state| state.may_be_closed(name, &[(file, version)].into())) {
                continue;
            }
            let got = self.site.peek(reader, name, revision, file).await.map_err(|e| unusable(&e))?;
            let details = || format!("{reader:?} gets version {got:?} of {file:?} at {revision} of {name:?}");
            require(
                got.is_some()
                    == (repo.readers.include(who) && !repo.withheld.contains(&(who, (file, version)))),
                Promise::Privacy,
                "all interfaces have the same readers",
                details,
            )?;
            require(
                got.is_none_or(|got| got == version),
                Promise::Integrity,
                "all interfaces show the same files",
                details,
            )?;
        }
        Ok(())
    }

    /// Only a real open is refused. That is no use of the file, unless it goes through the endpoint.
    async fn check_closed(
        &self,
        model: &Model,
        (who, node, interface): (Who, Node, Interface),
        name: Name,
        revision: &str,
        file: File,
    ) -> Result<(), Violation> {
        let interface = if interface == Interface::View { interface } else { Interface::Mount };
        let step = Step(who, node, name, Op::Load(Rev::Back(0), file, interface));
        let commit = model.repo(model.follow(name)).meaning(revision).cloned();
        let Some((load, revision)) = model.plan(&step, String::new()).zip(commit) else { return Ok(()) };
        let load = Action { revision, ..load };
        let is_refused = matches!(self.perform(&load).await?, Outcome::Refused(_));
        require(is_refused, Promise::Ban, "nobody opens what is withdrawn", || format!("{load:?}"))
    }

    async fn check_all(&mut self) -> Result<(), Violation> {
        self.each(|state, now| state.began = now);
        self.settle(&Name::ALL.into(), |states| Ok(states.to_vec())).await?;
        for name in Name::ALL.into_iter().filter(|_| !self.states[0].evicts()) {
            self.check_interfaces(&self.states, name, self.turn, true).await?;
        }
        Ok(())
    }
}
