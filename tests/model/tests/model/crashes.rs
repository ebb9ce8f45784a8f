//! A node loses power at each moment of a call, and the call is repeated.

use crate::scripts::holds;
use hfcache_model::steps::{Approval::*, File::*, Name::*, Node::*, Op::*, Ref::*, Rev::*, Via::*, Who::*};
use hfcache_model::steps::{Op, Ref, Step};

/// The crash comes later each time, until the call has ended before it.
#[track_caller]
fn holds_at_each_moment(before: &[Op], call: &Op, after: &[Op]) {
    let on = |node, ops: &[Op]| Vec::from_iter(ops.iter().map(|op| Step(Alice, node, LabM, op.clone())));
    let is_interrupted = |delay: &u64| {
        let history = [on(Replica, before), on(Light, &[Crash(*delay), call.clone()]), on(Replica, after)];
        holds(&history.concat()).iter().any(|line| line.contains("lost power"))
    };
    assert!((8..1_000).step_by(8).take_while(is_interrupted).count() > 0);
}

fn push(branch: Ref, version: u8) -> Op {
    Commit(branch, vec![(Weights, Some(version))], Lfs)
}

/// Makes a private repository in which `dev` is both a tag and a branch, at different commits.
fn tag_and_branch() -> Vec<Op> {
    vec![Create(Some(true)), push(Main, 1), Tag(Dev, Named(Main)), push(Main, 2), Branch(Dev, Named(Main))]
}

#[test]
fn a_removal_that_was_interrupted_and_repeated_is_undone_alone() {
    let before = [Create(None), push(Main, 1), Remove(None), Create(None)];
    holds_at_each_moment(&before, &Remove(None), &[Restore(None)]);
}

#[test]
fn a_repeated_deletion_leaves_no_readers_behind() {
    let before = [Create(Some(true)), push(Main, 1), Share(Carol, true)];
    holds_at_each_moment(&before, &Delete, &[Create(None), Private(true)]);
}

#[test]
fn a_repository_that_takes_a_restricted_name_gets_its_branch() {
    holds_at_each_moment(&[Create(Some(true)), Remove(None)], &Create(Some(true)), &[push(Main, 1)]);
}

#[test]
fn a_new_tag_does_not_become_a_branch() {
    holds_at_each_moment(&[Create(None)], &Tag(Dev, Named(Main)), &[]);
}

#[test]
fn a_branch_gets_the_name_of_a_tag_that_goes() {
    for call in [DeleteTag(Dev), Remove(Some(Named(Dev)))] {
        holds_at_each_moment(&tag_and_branch(), &call, &[push(Dev, 3), DeleteBranch(Dev)]);
    }
}

#[test]
fn other_changes_can_be_repeated() {
    let calls = [push(Main, 3), DeleteBranch(Dev), Squash(Main), Purge(Named(Dev))];
    let settings = [Private(false), Gate(Some(Manual)), Hold(Main), Move(AliceM)];
    for call in calls.iter().chain(&settings) {
        holds_at_each_moment(&tag_and_branch(), call, &[]);
    }
    holds_at_each_moment(&tag_and_branch(), &Delete, &[Restore(None)]);
    holds_at_each_moment(&[tag_and_branch(), vec![Remove(None)]].concat(), &Restore(None), &[]);
}
