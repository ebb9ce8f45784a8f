//! Short histories with a restore from the trash that have once violated a promise.

use crate::scripts::holds;
use hfcache_model::steps::Step;
use hfcache_model::steps::{
    Access::*, File::*, Interface::*, Name::*, Node::*, Op::*, Ref::*, Rev::*, Via::*, Who::*,
};

#[test]
fn a_restore_gives_history_no_new_readers() {
    holds(&[
        Step(Alice, Light, AliceM, Create(Some(true))),
        Step(Alice, Replica, AliceM, Commit(Main, vec![(Secret, Some(2))], Lfs)),
        Step(Root, Light, AliceM, Prune(1)),
        Step(Alice, Replica, AliceM, Private(false)),
        Step(Alice, Light, AliceM, Restore(None)),
    ]);
}

#[test]
fn a_mere_reader_does_not_undo_an_eviction() {
    holds(&[
        Step(Curator, Light, OrgN, Publish(vec![(Weights, Some(0))])),
        Step(Bob, Light, OrgN, MoveIn(vec![(Weights, Some(3)), (Config, Some(3))], None)),
        Step(Curator, Light, OrgN, Remove(None)),
        Step(Bob, Light, OrgN, Load(Named(Main), Weights, Job)),
        Step(Bob, Light, OrgN, Wait(17)),
        Step(Curator, Light, OrgN, Evict(Named(Main))),
        Step(Alice, Light, OrgN, Restore(None)),
    ]);
}

#[test]
fn a_restore_only_undoes_the_last_removal() {
    holds(&[
        Step(Curator, Replica, OrgM, Import(vec![(Weights, Some(0))])),
        Step(Root, Light, OrgM, Remove(None)),
        Step(Curator, Light, OrgM, Create(None)),
        Step(Curator, Replica, OrgM, Remove(None)),
        Step(Root, Light, OrgM, Restore(None)),
    ]);
}

#[test]
fn a_commit_that_is_imported_again_does_not_hide_its_removal() {
    holds(&[
        Step(Root, Light, OrgN, Publish(vec![(Pickle, Some(0)), (Pickle, Some(1))])),
        Step(Root, Light, OrgN, Import(vec![(Config, Some(1)), (Config, Some(1)), (Pickle, Some(1))])),
        Step(Root, Light, OrgN, Commit(Main, vec![(Pickle, Some(3)), (Config, Some(1))], Lfs)),
        Step(Curator, Light, OrgN, Remove(None)),
        Step(
            Curator,
            Replica,
            OrgN,
            Import(vec![(Weights, Some(2)), (Weights, Some(3)), (Weights, Some(0))]),
        ),
        Step(Curator, Light, OrgN, Remove(None)),
        Step(Root, Light, OrgN, Import(vec![(Config, Some(0)), (Weights, None)])),
        Step(Root, Replica, OrgN, Restore(None)),
    ]);
}

#[test]
fn a_restore_brings_no_commit_without_its_content() {
    holds(&[
        Step(Alice, Replica, LabM, Create(None)),
        Step(Alice, Replica, LabM, Commit(Main, vec![(Weights, Some(1))], Lfs)),
        Step(Alice, Replica, LabM, Remove(None)),
        Step(Alice, Replica, LabM, EmptyTrash),
        Step(Alice, Replica, LabM, Restore(None)),
    ]);
}

#[test]
fn a_restore_into_a_full_cache_leaves_no_half_commit() {
    holds(&[
        Step(Alice, Replica, AliceM, Create(None)),
        Step(Alice, Replica, AliceM, Commit(Main, vec![(Weights, Some(3)), (Pickle, Some(1))], Lfs)),
        Step(Alice, Replica, LabM, Create(None)),
        Step(
            Alice,
            Light,
            LabM,
            Commit(Main, vec![(Pickle, Some(0)), (Weights, Some(3)), (Escape, Some(0))], Lfs),
        ),
        Step(Alice, Light, LabM, Remove(Some(Named(Main)))),
        Step(Alice, Light, LabM, Capacity(Some(2))),
        Step(Alice, Replica, LabM, Restore(None)),
    ]);
}

#[test]
fn a_restore_that_does_not_fit_takes_no_name() {
    holds(&[
        Step(Bob, Replica, LabOdd, Create(None)),
        Step(Alice, Replica, LabM, Import(vec![(Weights, Some(2))])),
        Step(Alice, Light, LabOdd, Capacity(Some(1))),
        Step(Root, Replica, LabM, Remove(None)),
        Step(Alice, Replica, LabM, Restore(Some(1))),
        Step(Bob, Replica, LabOdd, Move(LabM)),
    ]);
}

#[test]
fn a_restore_that_does_not_fit_takes_no_space() {
    let log = holds(&[
        Step(Alice, Replica, AliceM, Create(None)),
        Step(Alice, Replica, LabM, Create(None)),
        Step(Alice, Light, LabM, Commit(Main, vec![(Weights, Some(3)), (Pickle, Some(1))], Lfs)),
        Step(Alice, Light, LabM, Remove(None)),
        Step(Root, Light, LabM, Capacity(Some(2))),
        Step(Alice, Replica, LabM, Restore(None)),
        Step(Alice, Replica, AliceM, Commit(Main, vec![(Weights, Some(0))], Lfs)),
    ]);
    assert!(log.last().is_some_and(|commit| commit.contains(": done")), "{log:#?}");
}

#[test]
fn a_second_restore_into_a_full_cache_leaves_no_half_commit() {
    holds(&[
        Step(Alice, Light, LabM, Create(None)),
        Step(Bob, Light, LabM, Commit(Main, vec![(Config, Some(1)), (Weights, Some(0))], Lfs)),
        Step(Alice, Light, LabM, Commit(Main, vec![(Weights, Some(1))], Lfs)),
        Step(Bob, Light, LabM, Capacity(Some(2))),
        Step(Alice, Light, LabM, Remove(None)),
        Step(Alice, Replica, LabM, Restore(None)),
        Step(Alice, Light, LabM, Create(None)),
        Step(Curator, Light, LabM, Capacity(Some(1))),
        Step(Alice, Light, LabM, Remove(None)),
        Step(Alice, Replica, LabM, Restore(None)),
    ]);
}

#[test]
fn a_commit_may_build_on_a_branch_that_is_just_being_restored() {
    holds(&[
        Step(Curator, Light, LabM, Create(None)),
        Step(Bob, Light, LabM, Commit(Main, vec![(Config, Some(3)), (Weights, Some(1))], Lfs)),
        Step(Alice, Light, LabM, Squash(Main)),
        Step(Root, Light, LabM, Remove(Some(Named(Main)))),
        Step(Bob, Light, LabM, Overlap(118)),
        Step(Bob, Light, LabM, Restore(Some(1))),
        Step(Alice, Replica, LabM, Commit(Main, vec![(Weights, Some(3))], PullRequest)),
    ]);
}

#[test]
fn a_use_still_counts_after_a_restore_has_changed_permissions() {
    holds(&[
        Step(Curator, Light, OrgM, Publish(vec![(Weights, Some(1))])),
        Step(Curator, Light, OrgM, Allow(Gated(Bob, Alice))),
        Step(Bob, Light, OrgM, Load(Named(Main), Weights, Job)),
        Step(
            Root,
            Light,
            OrgM,
            Commit(Main, vec![(Config, None), (Weights, Some(0)), (Config, Some(2))], Xet),
        ),
        Step(Root, Replica, OrgM, Purge(Back(0))),
        Step(
            Root,
            Light,
            OrgM,
            Commit(Main, vec![(Config, Some(1)), (Config, Some(1)), (Weights, Some(1))], Xet),
        ),
        Step(
            Root,
            Light,
            OrgM,
            Commit(Main, vec![(Weights, Some(3)), (Weights, Some(1)), (Config, Some(3))], Lfs),
        ),
        Step(Bob, Light, OrgM, Load(Back(2), Config, Job)),
        Step(Root, Replica, OrgM, Restore(None)),
        Step(Root, Light, OrgM, Prune(1)),
    ]);
}

#[test]
fn private_commits_do_not_come_back_into_a_name_that_was_opened() {
    holds(&[
        Step(Alice, Replica, AliceM, Create(Some(true))),
        Step(Alice, Replica, AliceM, Remove(None)),
        Step(Alice, Replica, AliceM, Private(false)),
        Step(Alice, Light, AliceM, Restore(None)),
    ]);
}

#[test]
fn two_rewrites_of_one_commit_keep_their_own_parents() {
    holds(&[
        Step(Alice, Replica, LabM, Create(None)),
        Step(Alice, Light, LabM, Send(vec![(Secret, Some(0)), (Weights, Some(3)), (Secret, Some(3))])),
        Step(Curator, Light, LabM, Commit(Main, vec![(Secret, Some(2)), (Weights, Some(3))], Lfs)),
        Step(Bob, Replica, LabM, Send(vec![(Config, Some(0)), (Weights, Some(0))])),
        Step(Alice, Replica, LabM, Commit(Main, vec![(Config, Some(1)), (Weights, Some(1))], Xet)),
        Step(Alice, Replica, LabM, Private(true)),
        Step(Root, Light, LabM, Finish),
        Step(Bob, Light, LabM, Purge(Back(0))),
        Step(Bob, Light, LabM, Commit(Main, vec![(Config, Some(2))], Xet)),
        Step(
            Bob,
            Light,
            LabM,
            Commit(Main, vec![(Config, Some(2)), (Weights, Some(2)), (Config, None)], Xet),
        ),
        Step(Bob, Light, LabM, Restore(None)),
        Step(
            Bob,
            Replica,
            LabM,
            Commit(Main, vec![(Weights, Some(3)), (Config, Some(2)), (Weights, Some(1))], Lfs),
        ),
        Step(Root, Light, LabM, Purge(Named(Main))),
        Step(
            Alice,
            Replica,
            LabM,
            Commit(Main, vec![(Weights, Some(0)), (Config, Some(3)), (Weights, Some(3))], Lfs),
        ),
        Step(Alice, Replica, LabM, Purge(Named(Main))),
    ]);
}

#[test]
fn a_commit_comes_back_whole_or_not_at_all_while_the_trash_is_emptied() {
    let is_back = |delay: &u64| {
        let log = holds(&[
            Step(Curator, Replica, OrgN, Create(Some(false))),
            Step(Curator, Replica, OrgN, Commit(Main, vec![(Config, Some(1)), (Weights, Some(2))], Xet)),
            Step(Root, Light, OrgN, Remove(None)),
            Step(Root, Light, OrgN, Overlap(*delay)),
            Step(Root, Light, OrgN, Restore(None)),
            Step(Root, Replica, OrgN, EmptyTrash),
            Step(Bob, Replica, OrgN, Load(Named(Main), Config, Job)),
            Step(Bob, Replica, OrgN, Load(Named(Main), Weights, Job)),
        ]);
        assert!(!log.iter().any(|line| line.contains("Restore") && line.ends_with("NotFound")), "{log:#?}");
        let loaded = log.iter().filter(|line| line.contains("Load") && line.contains(": done")).count();
        assert_ne!(loaded, 1, "{log:#?}");
        loaded == 2
    };
    // These delays cover the whole restore.
    let (late, early): (Vec<u64>, Vec<u64>) = (0..300).step_by(12).partition(is_back);
    assert!(!early.is_empty() && early.last() < late.first(), "{early:?} {late:?}");
}

#[test]
fn a_lost_upload_may_be_readable_after_a_restore() {
    holds(&[
        Step(Alice, Light, LabM, Publish(vec![(Weights, Some(3)), (Config, Some(1))])),
        Step(Curator, Replica, LabM, Import(vec![(Config, Some(2))])),
        Step(Bob, Replica, LabM, Commit(Main, vec![(Config, Some(0)), (Weights, Some(1))], Lfs)),
        Step(Bob, Light, LabM, Lose(Named(Main))),
        Step(Alice, Replica, LabM, Remove(None)),
        Step(Alice, Replica, LabM, Import(vec![(Config, Some(1)), (Pickle, Some(0))])),
        Step(Alice, Replica, LabM, Restore(None)),
        Step(Bob, Light, LabM, Load(Gone(0), Weights, Mount)),
    ]);
}
