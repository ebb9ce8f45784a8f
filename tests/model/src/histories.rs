//! Random histories. Each uses only some of the operations, names and files (swarm testing), so that rare
//! combinations become likely, and a shallow fault does not hide the others.

use crate::steps::{
    Access, Approval, Changes, File, Interface, Name, Node, Op, Place, Policy, Ref, Rev, Spender, Step,
    Token, VERSIONS, Via, Way, Who, has_gateway,
};
use hfcache_base::seeded_rng::SeededRng;
use proptest::collection::vec;
use proptest::option::weighted;
use proptest::prelude::{BoxedStrategy, Just, Strategy, any};
use proptest::sample::select;
use proptest::strategy::Union;
use proptest::test_runner::TestRunner;
use std::fmt::Debug;

/// Half of the histories have all operations of one area, and few others.
const THEMES: [&str; 31] = [
    "Publish,Forget,Load,Look,Evict,Pin,Unpin,Hold,Rename",
    "Publish,Allow,Load,Look,Evict,Token,Lose,Crash",
    "Commit,Import,Load,Evict,Policy,Capacity,Wait,Remove,Restore,Move",
    "Publish,Load,Evict,Wait,Capacity,Remove,MoveIn",
    "Publish,Load,Evict,Wait,Allow,Import,Overlap",
    "Publish,Commit,Load,Lose,Reconnect,Pin,Import,MoveIn,Overlap",
    "Publish,Allow,Forget,Load,Import,Open,Close,Capacity,Evict,Wait",
    "Create,Commit,Remove,Prune,Squash,Private,Restore,EmptyTrash",
    "Commit,Load,Open,Close,Wait,Prune,Squash,Compress",
    "Commit,Branch,DeleteBranch,Tag,DeleteTag",
    "Commit,Send,Finish,Quota",
    "Gate,Private,Ask,Accept,Reject,ListRequests,Pin,Move,Load",
    "Publish,Load,Damage,Remove,Restore,Pin,Unpin",
    "Publish,Allow,Forget,Load,Remove,Token,SiteToken,Limit,Break,Wait,Overlap",
    "Publish,Load,Remove,Kill,Break",
    "Publish,Allow,Forget,Load,Pin,Unpin,Remove,Restore,Wait,Upgrade",
    "Publish,Rename,Load,Remove,Alias,Wait,Upgrade",
    "Publish,Allow,Load,Pin,Capacity,Evict,Slow,Wait",
    "Publish,Allow,Load,Private,Gate,Move,Pin,Wait",
    "Publish,Import,Load,Capacity,Evict,Remove,Wait,Isolate",
    "Publish,Load,Withdraw,Reinstate,Import,Remove,Restore,Rename,Alias,Overlap",
    "Commit,CopyFrom,Load,Open,Close,Withdraw,Reinstate,Import,Move,Remove,Restore,Capacity",
    "Publish,Load,Commit,Import,Deny,Remove,Allow",
    "Publish,Load,Lock,Locked,Worker,Evict,Remove,Wait,Rename,Overlap",
    "Commit,Branch,DeleteBranch,Tag,DeleteTag,Lock,Locked,Worker,Move,Squash,Overlap",
    "Publish,Load,Withdraw,Reinstate,Rename,Wait",
    "Publish,Load,Withdraw,Reinstate,Import,Lock,Worker,Cut",
    "Commit,Private,Share,Gate,Accept,Pin,Move,Directory,Wait",
    "Publish,Allow,Load,Share,Forget,Wait",
    "Commit,Import,MoveIn,Branch,Tag,Load,Open,Close,Squash,Wait",
    "Publish,Load,Lock,Worker,Wait",
];

/// How a job comes back to a commit that it has used.
const SAVED: [Interface; 5] = [
    Interface::View,
    Interface::Mount,
    Interface::Path(Way::Folder),
    Interface::Path(Way::ByName),
    Interface::Job,
];

/// One of these, each as often as its weight says.
fn among<T: Clone + Debug + 'static>(choices: &[(u32, T)]) -> BoxedStrategy<T> {
    Union::new_weighted(choices.iter().map(|(weight, value)| (*weight, Just(value.clone()))).collect())
        .boxed()
}

/// Keeps each choice in so many of 1,000 histories, and at least one.
fn some_of<T: Clone>(rng: &SeededRng, choices: &[(u32, u32, T)]) -> Vec<(u32, T)> {
    loop {
        let kept = choices.iter().filter(|(chance, ..)| rng.under(1_000) < u64::from(*chance));
        let kept = Vec::from_iter(kept.map(|(_, weight, value)| (*weight, value.clone())));
        if !kept.is_empty() {
            return kept;
        }
    }
}

struct Swarm {
    name: BoxedStrategy<Name>,
    /// Where a repository moves to.
    other: BoxedStrategy<Name>,
    changes: BoxedStrategy<Changes>,
    file: BoxedStrategy<File>,
    branch: BoxedStrategy<Ref>,
    rev: BoxedStrategy<Rev>,
}

fn anybody() -> BoxedStrategy<Who> {
    among(&[(4, Who::Alice), (4, Who::Bob), (2, Who::Carol), (1, Who::Curator), (1, Who::Root)])
}

fn owner(name: Name) -> BoxedStrategy<Who> {
    match name.namespace() {
        "alice" => among(&[(12, Who::Alice), (1, Who::Curator), (1, Who::Root)]),
        "lab" => among(&[(7, Who::Alice), (5, Who::Bob), (1, Who::Curator), (1, Who::Root)]),
        _ => among(&[(1, Who::Curator), (1, Who::Root)]),
    }
}

fn access() -> BoxedStrategy<Access> {
    let choose = |(kind, one, other): (usize, Who, Who)| {
        [Access::Public, Access::Gated(one, other), Access::Hidden(one, other)][kind]
    };
    (0..3_usize, anybody(), anybody()).prop_map(choose).boxed()
}

/// Choices with their weights.
type Weighted<T> = Vec<(u32, T)>;

impl Swarm {
    /// Operations that only make sense together are in one group. Each group has its chance to be in a history.
    fn groups(&self) -> Weighted<Weighted<BoxedStrategy<Op>>> {
        let Self { name, other, changes, file, branch, rev } = self;
        let (changes, rev, branch) = (|| changes.clone(), || rev.clone(), || branch.clone());
        let just = |op: Op| Just(op).boxed();
        let via = among(&[(4, Via::Lfs), (4, Via::Xet), (1, Via::PullRequest)]);
        let interface = || {
            let by_name = select(
                &[Interface::Endpoint, Interface::Range, Interface::Job, Interface::Job, Interface::Pull][..],
            );
            let by_path = select(
                &[
                    Interface::View,
                    Interface::Mount,
                    Interface::Path(Way::Folder),
                    Interface::Path(Way::ByName),
                ][..],
            );
            Union::new_weighted(vec![(5, by_name), (4, by_path)])
        };
        let saved = select(&SAVED[..]);
        let lasting = select(&[Interface::Endpoint, Interface::View, Interface::Mount][..]);
        let locked =
            select(&[Interface::Endpoint, Interface::Job, Interface::View, Interface::Path(Way::ByName)][..]);
        let approval = weighted(0.8, select(&[Approval::Auto, Approval::Manual][..]));
        let policy = select(&[Policy::Nothing, Policy::Downloads, Policy::Imports, Policy::All][..]);
        let delay = || Union::new([0..10_u64, 0..100, 0..600]);
        let token = || select(&[Token::Good, Token::Narrow, Token::Invalid][..]);
        let spender = Union::new([
            anybody().prop_map(Spender::User).boxed(),
            among(&[(1, Spender::Site), (1, Spender::Address)]),
        ]);
        vec![
            (900, vec![(3, weighted(0.5, any::<bool>()).prop_map(Op::Create).boxed())]),
            (850, vec![(8, (branch(), changes(), via).prop_map(|(a, b, c)| Op::Commit(a, b, c)).boxed())]),
            (250, vec![(3, changes().prop_map(Op::Send).boxed()), (2, just(Op::Finish))]),
            (200, vec![(2, name.clone().prop_map(Op::CopyFrom).boxed())]),
            (
                400,
                vec![
                    (3, (branch(), rev()).prop_map(|(a, b)| Op::Branch(a, b)).boxed()),
                    (1, branch().prop_map(Op::DeleteBranch).boxed()),
                    (1, branch().prop_map(Op::EmptyBranch).boxed()),
                ],
            ),
            (
                250,
                vec![
                    (2, (branch(), rev()).prop_map(|(a, b)| Op::Tag(a, b)).boxed()),
                    (1, branch().prop_map(Op::DeleteTag).boxed()),
                ],
            ),
            (350, vec![(2, branch().prop_map(Op::Squash).boxed())]),
            (200, vec![(2, rev().prop_map(Op::Purge).boxed())]),
            (250, vec![(2, other.clone().prop_map(Op::Move).boxed())]),
            (150, vec![(2, other.clone().prop_map(Op::Alias).boxed())]),
            (400, vec![(2, just(Op::Recover))]),
            (250, vec![(1, just(Op::Delete))]),
            (400, vec![(3, any::<bool>().prop_map(Op::Private).boxed())]),
            (
                350,
                vec![(
                    4,
                    (anybody(), weighted(0.6, Just(()))).prop_map(|(a, b)| Op::Share(a, b.is_some())).boxed(),
                )],
            ),
            (
                300,
                vec![
                    (2, approval.prop_map(Op::Gate).boxed()),
                    (2, just(Op::Ask)),
                    (1, anybody().prop_map(Op::Accept).boxed()),
                    (1, anybody().prop_map(Op::Reject).boxed()),
                    (1, just(Op::ListRequests)),
                ],
            ),
            (350, vec![(3, changes().prop_map(Op::Import).boxed())]),
            (
                200,
                vec![(2, (changes(), weighted(0.4, anybody())).prop_map(|(a, b)| Op::MoveIn(a, b)).boxed())],
            ),
            (200, vec![(3, rev().prop_map(Op::Lose).boxed()), (1, just(Op::Reconnect))]),
            (500, vec![(3, weighted(0.4, rev()).prop_map(Op::Remove).boxed())]),
            (300, vec![(3, rev().prop_map(Op::Evict).boxed())]),
            (300, vec![(2, (1..3_usize).prop_map(Op::Prune).boxed())]),
            (450, vec![(3, weighted(0.25, 0..4_usize).prop_map(Op::Restore).boxed())]),
            (200, vec![(2, just(Op::EmptyTrash))]),
            (
                350,
                vec![
                    (2, weighted(0.6, rev()).prop_map(Op::Pin).boxed()),
                    (1, branch().prop_map(Op::Hold).boxed()),
                    (2, just(Op::Unpin)),
                ],
            ),
            (
                800,
                vec![
                    (8, (rev(), file.clone(), interface()).prop_map(|(a, b, c)| Op::Load(a, b, c)).boxed()),
                    (
                        4,
                        (0..3_usize, file.clone(), saved)
                            .prop_map(|(a, b, c)| Op::Load(Rev::Gone(a), b, c))
                            .boxed(),
                    ),
                    (1, (0..3_usize, file.clone()).prop_map(|(a, b)| Op::Look(Rev::Gone(a), b)).boxed()),
                ],
            ),
            (
                400,
                vec![
                    (4, (rev(), file.clone(), lasting).prop_map(|(a, b, c)| Op::Open(a, b, c)).boxed()),
                    (2, just(Op::Close)),
                ],
            ),
            (
                100,
                vec![(
                    2,
                    select(&[Place::Published, Place::Snapshot, Place::Top][..]).prop_map(Op::Write).boxed(),
                )],
            ),
            (
                200,
                vec![
                    (2, branch().prop_map(Op::Lock).boxed()),
                    (6, (rev(), file.clone(), locked).prop_map(|(a, b, c)| Op::Locked(a, b, c)).boxed()),
                    (3, (rev(), file.clone()).prop_map(|(a, b)| Op::Worker(a, b)).boxed()),
                ],
            ),
            (150, vec![(2, just(Op::Withdraw)), (2, just(Op::Reinstate))]),
            (
                120,
                vec![(
                    2,
                    (weighted(0.4, name.clone()), weighted(0.4, file.clone()))
                        .prop_map(|(a, b)| Op::Deny(a, b))
                        .boxed(),
                )],
            ),
            (350, vec![(2, changes().prop_map(Op::Publish).boxed())]),
            (250, vec![(2, access().prop_map(Op::Allow).boxed())]),
            (150, vec![(1, (0..2_usize).prop_map(Op::Forget).boxed())]),
            (100, vec![(2, other.clone().prop_map(Op::Rename).boxed())]),
            (40, vec![(1, just(Op::Slow))]),
            (40, vec![(1, just(Op::Isolate))]),
            (80, vec![(1, just(Op::Upgrade))]),
            (80, vec![(2, just(Op::Damage)), (2, just(Op::Break))]),
            (
                100,
                vec![(2, token().prop_map(Op::Token).boxed()), (1, token().prop_map(Op::SiteToken).boxed())],
            ),
            (80, vec![(1, just(Op::Spend))]),
            (80, vec![(1, spender.prop_map(Op::Limit).boxed())]),
            (20, vec![(8, (0..2_usize, delay()).prop_map(|(a, b)| Op::Kill(a, b)).boxed())]),
            (250, vec![(2, weighted(0.85, 1..4_u64).prop_map(Op::Quota).boxed())]),
            (350, vec![(2, weighted(0.85, 1..5_u64).prop_map(Op::Capacity).boxed())]),
            (150, vec![(1, policy.prop_map(Op::Policy).boxed())]),
            (150, vec![(2, just(Op::Compress))]),
            (80, vec![(2, any::<bool>().prop_map(Op::Directory).boxed())]),
            (60, vec![(2, just(Op::Cut))]),
            (700, vec![(3, select(&[1, 4, 16][..]).prop_map(Op::Wait).boxed())]),
            (300, vec![(6, delay().prop_map(Op::Overlap).boxed())]),
            (150, vec![(2, delay().prop_map(Op::Crash).boxed())]),
        ]
    }

    /// Changes mostly come from somebody who may make them.
    fn step(name: BoxedStrategy<Name>, op: BoxedStrategy<Op>) -> BoxedStrategy<Step> {
        let node = select(&[Node::Replica, Node::Light][..]);
        let with_user = |(name, op, node, dice): (Name, Op, Node, u8)| {
            let is_for_all = matches!(
                op,
                Op::Load(..) | Op::Open(..) | Op::Ask | Op::Pin(_) | Op::Unpin | Op::Write(_) | Op::Token(_)
            ) || matches!(op, Op::Lock(_) | Op::Locked(..) | Op::Worker(..) | Op::Look(..));
            let owner = |name| match op {
                Op::Alias(_) => Just(Who::Root).boxed(),
                Op::Withdraw | Op::Reinstate => select(&[Who::Curator, Who::Root][..]).boxed(),
                _ => owner(name),
            };
            let guests = if matches!(op, Op::Import(_)) { 3 } else { 1 };
            let who = if dice < if is_for_all { 6 } else { guests } { anybody() } else { owner(name) };
            who.prop_map(move |who| Step(who, node, name, op.clone()))
        };
        // A history only shrinks by losing steps, which keeps that quick.
        (name, op, node, 0..8_u8).prop_flat_map(with_user).no_shrink().boxed()
    }
}

/// The histories of one swarm, without these kinds of operations. They begin by making their repositories.
pub fn histories(
    seed: u64,
    length: usize,
    only: Option<&str>,
    without: &[String],
) -> BoxedStrategy<Vec<Step>> {
    let rng = SeededRng::new(seed, "swarm");
    let names = [
        (400, 3, Name::AliceM),
        (450, 3, Name::LabM),
        (100, 1, Name::LabOdd),
        (400, 3, Name::OrgM),
        (120, 2, Name::OrgN),
    ];
    let theme = only.or(rng.one_in(2).then(|| *rng.pick(&THEMES))).unwrap_or_default();
    let mut names = some_of(&rng, &names);
    if !theme.is_empty() {
        names.truncate(1);
        names[0].1 = if theme.contains("Publish") {
            if rng.one_in(4) { Name::AliceM } else { Name::OrgM }
        } else if rng.one_in(2) {
            Name::LabM
        } else {
            names[0].1
        };
        // One download makes room for another, a new name is asked for, and weights turn up under another name.
        if ["Capacity", "Rename", "Withdraw"].iter().any(|kind| theme.contains(kind)) {
            names.push((3, Name::OrgN));
        }
    }
    let files = [
        (700, 3, File::Config),
        (300, 2, File::Secret),
        (150, 1, File::Odd),
        (30, 1, File::Escape),
        (950, 5, File::Weights),
        (300, 2, File::Pickle),
    ];
    let file = among(&some_of(&rng, &files));
    let branches = [
        (970, 6, Ref::Main),
        (400, 3, Ref::Dev),
        (100, 2, Ref::Nested),
        (250, 4, Ref::Digit),
        (50, 1, Ref::Hex),
        (200, 2, Ref::Pull),
        (100, 2, Ref::HeadsMain),
        (100, 2, Ref::HeadsDev),
        (100, 2, Ref::TagsDev),
    ];
    let branch = among(&some_of(&rng, &branches));
    let rev =
        Union::new([branch.clone().prop_map(Rev::Named).boxed(), (0..3_usize).prop_map(Rev::Back).boxed()])
            .boxed();
    let changes = vec((file.clone(), weighted(0.88, 0..VERSIONS)), 1..4).boxed();
    let other = Union::new([among(&names), select(&Name::ALL[..]).boxed()]).boxed();
    let swarm = Swarm { name: among(&names), other, changes: changes.clone(), file, branch, rev };

    let groups = Vec::from_iter(swarm.groups().into_iter().map(|(chance, ops)| (chance, 1, ops)));
    let mut ops = Vec::from_iter(some_of(&rng, &groups).into_iter().flat_map(|(_, ops)| ops));
    let kind =
        |op: &BoxedStrategy<Op>| op.new_tree(&mut TestRunner::deterministic()).map(|op| op.current().kind());
    let is_in_theme =
        |op: &BoxedStrategy<Op>| kind(op).is_ok_and(|kind| theme.split(',').any(|other| other == kind));
    if !theme.is_empty() {
        ops.retain(|(_, op)| only.is_none() && !is_in_theme(op) && rng.one_in(3));
        ops.extend(groups.into_iter().flat_map(|(.., ops)| ops).filter(|(_, op)| is_in_theme(op)));
    }
    let step = Swarm::step(swarm.name.clone(), Union::new_weighted(ops).boxed());
    let mut beginning = Vec::new();
    for (_, name) in names {
        let mut add =
            |op: BoxedStrategy<Op>| beginning.push(vec(Swarm::step(Just(name).boxed(), op), 0..=1).boxed());
        if name.namespace() == "org" || theme.contains("Publish") || rng.one_in(8) {
            (0..4).for_each(|_| add(changes.clone().prop_map(Op::Publish).boxed()));
            add(access().prop_map(Op::Allow).boxed());
        } else {
            (0..4).for_each(|_| add(weighted(0.4, Just(true)).prop_map(Op::Create).boxed()));
            (0..2).for_each(|_| {
                add(changes.clone().prop_map(|new| Op::Commit(Ref::Main, new, Via::Lfs)).boxed())
            });
        }
    }
    // Shrinking goes through the parts in order, and can empty each.
    beginning.extend((0..4).map(|_| vec(step.clone(), 0..=length / 2).boxed()));
    let without = without.to_vec();
    let join = move |parts: Vec<Vec<Step>>| {
        let mut steps =
            Vec::from_iter(parts.concat().into_iter().filter(|step| !without.contains(&step.3.kind())));
        if !has_gateway(&steps) {
            steps.retain(|step| !matches!(step.3, Op::Kill(..)));
        }
        // Only what is here and was not just used can be evicted, so most attempts come after a load and a pause.
        // The path is used one step later.
        let mut interfaces = SAVED.into_iter().cycle();
        let mut loaders = [Some(Who::Alice), Some(Who::Bob), None].into_iter().cycle();
        for at in (1..steps.len()).rev() {
            if let Step(_, node, name, Op::Evict(rev)) = steps[at]
                && !steps[at - 1].3.is_modifier()
                && let Some(who) = loaders.next().flatten()
            {
                let path =
                    interfaces.next().map(|interface| Op::Load(Rev::Gone(at), File::Weights, interface));
                let later = steps.len().min(at + 2);
                steps.splice(later..later, path.map(|op| Step(who, node, name, op)));
                let load = Op::Load(rev, File::Weights, Interface::Job);
                steps.splice(at..at, [load, Op::Wait(17)].map(|op| Step(who, node, name, op)));
            }
        }
        // A node that is cut off only serves what it knows, so the last load is repeated there.
        for at in (0..steps.len()).rev() {
            let mut loads = steps[..at].iter().rev().filter(|step| step.1 == Node::Light);
            let again = loads.find_map(|Step(who, node, name, op)| match op {
                Op::Load(rev, file, interface) => {
                    let interface = if *interface == Interface::Job {
                        Interface::View
                    } else {
                        interface.way().map(|_| *interface)?
                    };
                    Some(Step(*who, *node, *name, Op::Load(*rev, *file, interface)))
                }
                Op::Worker(..) => Some(Step(*who, *node, *name, op.clone())),
                _ => None,
            });
            if steps[at].3 == Op::Cut {
                steps.splice(at + 1..at + 1, again);
            }
        }
        // Only jobs wait for another gateway.
        for at in 1..steps.len() {
            if let [Step(.., Op::Kill(..)), Step(.., Op::Load(_, _, interface))] = &mut steps[at - 1..=at] {
                *interface = Interface::Job;
            }
        }
        steps
    };
    beginning.prop_map(join).boxed()
}
