//! Withdrawals and rules hold under every name, and a lock file outlasts all changes.

use crate::gateways::{hub, load, loads, publish};
use crate::scripts::holds;
use hfcache_model::steps::Step;
use hfcache_model::steps::{
    File::*,
    Interface::{self, Job},
    Name::*,
    Node::*,
    Op::*,
    Ref::*,
    Rev::*,
    Who::*,
};

#[test]
fn a_withdrawal_follows_a_rename_at_the_same_time() {
    for delay in [21, 41, 61] {
        holds(&[
            Step(Curator, Light, OrgN, Publish(vec![(Weights, Some(3)), (Config, Some(3))])),
            Step(Curator, Light, OrgN, Wait(16)),
            Step(Curator, Replica, OrgN, Rename(AliceM)),
            Step(Root, Replica, OrgN, Load(Back(0), Weights, Job)),
            Step(Curator, Light, OrgN, Overlap(delay)),
            Step(Root, Light, OrgN, Move(LabM)),
            Step(Root, Replica, OrgN, Withdraw),
        ]);
    }
}

#[test]
fn withdrawn_weights_stay_out_although_their_repository_is_gone() {
    let copy = Step(Root, Replica, OrgN, Publish(vec![(Weights, Some(0))]));
    let other = || Step(Bob, Light, OrgN, Load(Named(Main), Weights, Job));
    let closed = [publish(0), copy, load(Alice), hub(Withdraw), hub(Remove(None)), load(Alice), other()];
    loads(&[&closed[..], &[hub(Reinstate), other()]].concat(), &[true, false, false, true]);
}

#[test]
fn a_full_cache_takes_a_rule() {
    let log = holds(&[
        publish(0),
        load(Alice),
        Step(Alice, Light, OrgM, Capacity(Some(1))),
        Step(Alice, Light, OrgM, Deny(Some(LabM), Some(Config))),
    ]);
    assert!(log.iter().all(|line| line.contains(": done")), "{log:#?}");
}

#[test]
fn a_lock_file_outlasts_a_new_commit_and_a_removal() {
    let locked = || Step(Alice, Light, OrgM, Locked(Named(Main), Weights, Job));
    let lock = Step(Alice, Light, OrgM, Lock(Main));
    let moved =
        [publish(1), hub(Wait(16)), Step(Bob, Light, OrgM, Load(Named(Main), Weights, Interface::Pull))];
    let log = holds(
        &[&[publish(0), load(Alice), lock][..], &moved, &[locked(), hub(Remove(None)), locked()]].concat(),
    );
    let commits = Vec::from_iter(
        log.iter().filter_map(|line| Some(line.split_once(": done ")?.1)).filter(|id| !id.is_empty()),
    );
    assert!(matches!(commits[..], [first, new, a, b] if first != new && [a, b] == [first; 2]), "{log:#?}");
}
